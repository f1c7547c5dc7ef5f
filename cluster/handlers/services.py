"""Code that the `http` and `grpc` handlers share: address checks, response parsing, headers, paths and TLS.

Invariants:

- A handler connects only to public addresses and to addresses that the operator allows. It connects to exactly the
  addresses that were checked, and never resolves the name again in between.
- If one address of a host name is forbidden, the whole name is refused. An IPv4 address that is embedded in an IPv6
  address is checked as well.
- A cloud metadata address must be allowed individually. Allowing a network that contains it is not enough.
- TLS always verifies the certificate and the host name. No option turns that off.
- No error contains the content of a file. Credentials are redacted from quoted responses (see `find_words_to_redact`).

This module contains nothing that is specific to one remote service.
"""

import asyncio
import ipaddress
import re
import socket
import ssl
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from datetime import UTC
from email.utils import parsedate_to_datetime
from pathlib import Path
from typing import ClassVar, override
from urllib.parse import SplitResult, urlsplit

import msgspec

from garbagetruck.base.addresses import is_loopback
from garbagetruck.base.printing import redact_secrets
from garbagetruck.base.reading import FileError, check_pem_file, read_pem
from garbagetruck.base.tls import accept_common_authorities
from garbagetruck.cluster.handlers import reject_unknown_parameters
from garbagetruck.cluster.handlers.blocking import RunBlocking
from garbagetruck.cluster.handlers.examining import ExaminingHandler
from garbagetruck.cluster.handlers.interface import InvalidParametersError, Store
from garbagetruck.cluster.handlers.settings import HandlerSettingsError

# -- Allowed addresses -------------------------------------------------------------------------------------------------

PORTS = {"http": 80, "https": 443}
NETWORKS_MAX = 64
RESOLVED_MAX = 16
"""The maximum number of IP addresses that are checked and tried for one host name. Further ones are dropped."""
RESOLVED_FOR_S = 10
"""How long resolved and checked addresses are cached. The cache helps because many attempts start together."""

Address = ipaddress.IPv4Address | ipaddress.IPv6Address
Network = ipaddress.IPv4Network | ipaddress.IPv6Network
Resolve = Callable[[str, int], Awaitable[Sequence[str]]]
"""A function that resolves a host name and port to IP address strings. It raises `OSError`."""

_METADATA = frozenset(
    ipaddress.ip_address(text)
    for text in (
        "169.254.169.254",  # most clouds
        "169.254.170.2",  # containers at Amazon
        "169.254.170.23",
        "fd00:ec2::254",
        "fd00:ec2::23",
        "fd20:ce::254",  # Google
        "100.100.100.200",  # Alibaba
        "168.63.129.16",  # Azure, although the address is in a public range
        "192.0.0.192",  # Oracle
        "fe80::a9fe:a9fe",  # OpenStack
        "fd00:a9fe:a9fe::1",  # Akamai
    )
)
_GLOBAL_UNICAST = ipaddress.IPv6Network("2000::/3")
_NAT64 = ipaddress.IPv6Network("64:ff9b::/96")  # RFC 6052
_NAT64_LOCAL = ipaddress.IPv6Network("64:ff9b:1::/48")  # RFC 8215
_IPV4_COMPATIBLE = ipaddress.IPv6Network("::/96")  # RFC 4291 section 2.5.5.1, deprecated
_UNSPECIFIED_AND_LOOPBACK = ipaddress.ip_network("::/127")  # `::` and `::1` embed no IPv4 address.
_SHARED = ipaddress.IPv4Network("100.64.0.0/10")  # RFC 6598
_NAME = re.compile(
    r"(?=.{1,253}\Z)(?:[A-Za-z0-9_](?:[A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?\.)*[A-Za-z0-9](?:[A-Za-z0-9-]{0,61}[A-Za-z0-9])?\.?"
)
_NUMBER = re.compile(r"(?:[0-9]+|0[xX][0-9A-Fa-f]*)")


class AddressRefusedError(Exception):
    """Raised when a host resolves to a forbidden address. The message names the option that would allow the address."""


class AllowedAddresses:
    """The IP addresses that a handler may connect to: all public ones, plus the given networks. Thread-safe."""

    def __init__(self, networks: Sequence[Network]) -> None:
        self._networks = tuple(networks)

    def explain_if_forbidden(self, text: str) -> str | None:
        """Return the reason why connecting to the IP address `text` is forbidden, or None if it is allowed."""
        address = ipaddress.ip_address(text.partition("%")[0])  # Ignore an IPv6 zone such as `%eth0`.
        kind = self._describe_if_forbidden(address)
        if kind is None:
            return None
        return f"{address} is {kind}; add it to `allow_addresses` if you intend to use it"

    async def resolve(self, host: str, port: int, resolver: Resolve) -> tuple[str, ...]:
        """Resolve `host`, and return its addresses if all are allowed. Raises `AddressRefusedError` or `OSError`."""
        if is_ip_address(host):
            return self.require_allowed(host, (host,))
        unique = tuple(dict.fromkeys(await resolver(host, port)))
        return self.require_allowed(host, unique[:RESOLVED_MAX])

    def require_allowed(self, host: str, found: Sequence[str]) -> tuple[str, ...]:
        """Return the addresses `found` for `host` after checking them.

        Raises `AddressRefusedError` if any address is forbidden, and `OSError` if there are none.
        """
        if not found:
            raise OSError(f"{host} has no address")
        for text in found:
            reason = self.explain_if_forbidden(text)
            if reason is not None:
                message = reason if text == host else f"{host} resolves to {text}, and {reason}"
                raise AddressRefusedError(message)
        return tuple(found)

    def _describe_if_forbidden(self, address: Address) -> str | None:
        """Return a description of a forbidden address, such as "a loopback address", or None if it is allowed."""
        inner = _extract_embedded_ipv4(address)
        if address in _METADATA or inner in _METADATA:
            is_listed_individually = any(each.num_addresses == 1 and address in each for each in self._networks)
            return None if is_listed_individually else "a cloud metadata address, which hands out credentials"
        is_listed = any(address.version == each.version and address in each for each in self._networks)
        if inner is not None:
            kind = self._describe_if_forbidden(inner)
            if kind is not None:
                return f"the IPv4 address {inner} in another form, which is {kind}"
            return None if is_listed else f"the IPv4 address {inner} in another form"
        return None if is_listed else _describe_if_not_public(address)


def _describe_if_not_public(address: Address) -> str | None:
    """Return a description of an address that is not public, such as "a loopback address", or None if it is public."""
    is_shared = address.version == 4 and address in _SHARED  # noqa: PLR2004 - IPv4
    kinds = (
        (address.is_loopback, "a loopback address"),
        (address.is_link_local, "a link-local address"),
        (address.is_multicast, "a multicast address"),
        (address.is_unspecified, "the unspecified address"),
        (is_shared, "a carrier-grade NAT address"),
        (address.is_private, "a private or reserved address"),
        (not address.is_global, "not a public address"),
        (address.version == 6 and address not in _GLOBAL_UNICAST, "not a public address"),  # noqa: PLR2004 - IPv6
    )
    return next((kind for applies, kind in kinds if applies), None)


def _extract_embedded_ipv4(address: Address) -> ipaddress.IPv4Address | None:
    """Return the IPv4 address that is embedded in an IPv6 address, or None if there is none."""
    if isinstance(address, ipaddress.IPv4Address):
        return None
    if address.teredo is not None:
        return address.teredo[1]
    is_nat64 = address in _NAT64 or address in _NAT64_LOCAL
    is_ipv4_compatible = address in _IPV4_COMPATIBLE and address not in _UNSPECIFIED_AND_LOOPBACK
    if is_nat64 or is_ipv4_compatible:
        return ipaddress.IPv4Address(int(address) & 0xFFFF_FFFF)
    return address.ipv4_mapped or address.sixtofour


def parse_allowed_addresses(handler: str, given: Sequence[str]) -> AllowedAddresses:
    """Parse the option `allow_addresses`. Raises `HandlerSettingsError` if it is invalid."""
    option = "allow_addresses"
    remedy = "write addresses and networks, as in 10.1.0.0/16, 127.0.0.1 or fd00:1::/64"
    if len(given) > NETWORKS_MAX:
        raise HandlerSettingsError(handler, option, f"has {len(given)} entries", f"name at most {NETWORKS_MAX}")
    networks: list[Network] = []
    for text in given:
        try:
            networks.append(ipaddress.ip_network(text))
        except ValueError as error:
            raise HandlerSettingsError(handler, option, f"contains an invalid network: {error}", remedy) from None
    return AllowedAddresses(networks)


def find_host_problem(host: str) -> str | None:
    """Return why `host` (without IPv6 brackets) is not a valid host name or IP address, or None if it is valid.

    `2130706433`, `0x7f.1` and `0177.0.0.1` are refused: some parsers read them as names, others as 127.0.0.1.
    """
    if is_ip_address(host):
        return None
    last_label = host.rstrip(".").rpartition(".")[2]
    if _NUMBER.fullmatch(last_label):
        return "is a number that may be read as an IP address; write that address in full, as in 192.0.2.7"
    return None if _NAME.fullmatch(host) else "is not a valid host name"


def check_host(handler: str, option: str, host: str, allow_addresses: Sequence[str], remedy: str) -> None:
    """Raise `HandlerSettingsError` if `host` is malformed, or is a forbidden IP address.

    The addresses of a host name are checked later, when the name is resolved.
    """
    if problem := find_host_problem(host):
        raise HandlerSettingsError(handler, option, f"its host {problem}", remedy)
    allowed = parse_allowed_addresses(handler, allow_addresses)
    if is_ip_address(host) and (refusal := allowed.explain_if_forbidden(host)):
        raise HandlerSettingsError(handler, option, *refusal.split("; ", 1))


def split_url(handler: str, option: str, url: str, remedy: str) -> SplitResult:
    """Parse an http or https URL. Raises `HandlerSettingsError` if it is invalid or has no host."""
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError:
        raise HandlerSettingsError(handler, option, "is not an address", remedy) from None
    if parts.scheme not in ("http", "https") or not parts.hostname or port == 0:
        raise HandlerSettingsError(handler, option, "is not an http or https address", remedy)
    return parts


def require_tls_off_loopback(handler: str, option: str, url: str, *, is_waived: bool) -> None:
    """Raise `HandlerSettingsError` if a valid URL leads to another machine without TLS, unless that is waived."""
    parts = urlsplit(url)
    is_exposed = parts.scheme == "http" and not is_loopback(parts.hostname or "")
    if is_exposed and not is_waived:
        problem = "connects to another machine without TLS"
        raise HandlerSettingsError(handler, option, problem, "write https://, or insecure_plaintext = true")


def normalize_host(host: str) -> str:
    """Return the canonical form of a valid host name or IP address, so that hosts can be compared."""
    return str(ipaddress.ip_address(host)) if is_ip_address(host) else host.lower().rstrip(".")


def format_store_address(host: str, port: int | None) -> str:
    """Format a host and an optional port in the canonical form that the cluster records in `Store.place`."""
    host = normalize_host(host)
    if host in ("127.0.0.1", "::1"):
        host = "localhost"
    elif ":" in host:
        host = f"[{host}]"
    return f"{host}:{port}" if port else host


def store_address_from_url(url: str) -> str:
    """Return the host and port of a valid URL, in the canonical form that the cluster records in `Store.place`.

    The scheme and the default port are omitted, so that enabling TLS does not look like a move to another store.
    """
    parts = urlsplit(url)
    port = None if parts.port == PORTS[parts.scheme] else parts.port
    return format_store_address(parts.hostname or "", port)


def is_ip_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


async def resolve_with_system_resolver(host: str, port: int) -> Sequence[str]:
    """Resolve a host name with the system resolver, in the event loop's default thread pool."""
    found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    return [str(each[4][0]) for each in found]


def resolve_blocking(host: str, port: int) -> Sequence[str]:
    """Resolve a host name with the system resolver, blocking the current thread."""
    return [str(each[4][0]) for each in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)]


# -- Response text and retry delays ------------------------------------------------------------------------------------

ANSWER_CHARACTERS_SHOWN = 200
RETRY_DELAY_S_MIN = 1.0
"""The shortest retry delay that a service can request."""
RETRY_DELAY_S_MAX = 86_400.0
"""The longest retry delay that a service can request."""
SECRET_CHARACTERS_MIN = 8
"""The minimum length of a word in a credential for that word to be redacted from error messages.

Shorter words, such as `Bearer`, are shown.
"""


def find_words_to_redact(values: Iterable[str]) -> tuple[str, ...]:
    """Return the words in these credentials that must be redacted if a service echoes them, as in `invalid token …`."""
    words = {word for value in values for word in value.split() if len(word) >= SECRET_CHARACTERS_MIN}
    return tuple(sorted(words, key=len, reverse=True))  # Longest first, because one secret may contain another.


def format_response_excerpt(answer: bytes | str, secrets: Sequence[str] = ()) -> str:
    """Format the start of a response body as a suffix for an error message: `: ` and one line, with `secrets` redacted.

    Returns "" for an empty body.
    """
    decoded = answer.decode("utf-8", "replace") if isinstance(answer, bytes) else answer
    redacted = redact_secrets(decoded, secrets)
    text = "".join(each if each.isprintable() else " " for each in redacted[: 4 * ANSWER_CHARACTERS_SHOWN])
    text = " ".join(text.split())[:ANSWER_CHARACTERS_SHOWN]
    return f": {text}" if text else ""


def clamp_retry_delay(seconds: float) -> float:
    """Limit a retry delay that a service requested to between one second and one day."""
    return min(max(seconds, RETRY_DELAY_S_MIN), RETRY_DELAY_S_MAX)


def retry_after_s(headers: Mapping[str, str], now_s: float) -> float | None:
    """Return the clamped delay of `Retry-After` (RFC 9110 section 10.2.3), or None if it is missing or invalid.

    If the header holds a date, the delay counts from the response's `Date` header, or else from the Unix time `now_s`.
    """
    value = headers.get("Retry-After", "").strip()
    if value.isascii() and value.isdigit():
        return clamp_retry_delay(float(value))
    until_s = _parse_http_date(value)
    if until_s is None:
        return None
    answered_s = _parse_http_date(headers.get("Date", ""))
    since_s = now_s if answered_s is None else answered_s
    return clamp_retry_delay(until_s - since_s)


def _parse_http_date(text: str) -> float | None:
    """Parse a date in any of HTTP's three formats to seconds since 1970. Returns None if it is invalid."""
    try:
        date = parsedate_to_datetime(text)
    except ValueError, OverflowError:
        return None
    if not date.tzinfo:
        date = date.replace(tzinfo=UTC)
    return date.timestamp()


# -- Values of headers and metadata ------------------------------------------------------------------------------------

VALUE_BYTES_MAX = 8_192
_SENDABLE = re.compile(r"[\x21-\x7e](?:[\x20-\x7e]*[\x21-\x7e])?")  # RFC 9110 section 5.5, without obs-text


def check_header_value(handler: str, option: str, value: str) -> None:
    """Raise `HandlerSettingsError` if `value` is not valid in a header or in gRPC metadata.

    The error omits the value.
    """
    if len(value) > VALUE_BYTES_MAX or not _SENDABLE.fullmatch(value):
        remedy = f"use 1 to {VALUE_BYTES_MAX} printable ASCII characters"
        raise HandlerSettingsError(handler, option, "its value cannot be sent as a header", remedy)


# -- A client's path ---------------------------------------------------------------------------------------------------

PATH_BYTES_MAX = 2_048
SEGMENTS_MAX = 64


def parse_path_segments(parameters: Mapping[str, str], *, slash_at_end: bool = False) -> list[str]:
    """Validate the cleanup parameter `path`, which must be the only parameter, and split it into segments.

    The rules are strict, so that two different paths cannot name the same thing. `slash_at_end` allows a trailing
    slash. Raises `InvalidParametersError`.
    """
    reject_unknown_parameters(parameters, ("path",), "give `path` alone")
    path = parameters.get("path", "")
    if not path:
        raise InvalidParametersError(
            "path", "is missing or empty", "name what the service should remove, as in rows/42"
        )
    if path.startswith("/"):
        raise InvalidParametersError("path", "is not relative", "leave the leading slash out")
    for character in path:
        if not character.isprintable() or character in "\\%?#":
            problem = f"contains {character!r}"
            raise InvalidParametersError(
                "path", problem, r"use printable text without \, %, ? and #; it is encoded for you"
            )
    trimmed = path.removesuffix("/") if slash_at_end else path
    segments = trimmed.split("/")
    if any(segment in ("", ".", "..") for segment in segments):
        raise InvalidParametersError(
            "path", "contains an empty segment, `.` or `..`", "write the path without them, as in rows/42"
        )
    if len(path.encode()) > PATH_BYTES_MAX or len(segments) > SEGMENTS_MAX:
        raise InvalidParametersError(
            "path", "is too long", f"use at most {PATH_BYTES_MAX} bytes and {SEGMENTS_MAX} segments"
        )
    return segments


# -- TLS ---------------------------------------------------------------------------------------------------------------


class TlsOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The options in the `tls` table of a handler's configuration."""

    authority: str = ""
    """The path of a PEM file with the CAs that sign the service's certificate.

    The default is the system's CAs for `http`, and gRPC's bundled CAs for `grpc`.
    """
    certificate: str = ""
    """The path of a PEM file with the node's client certificate and its chain. By default, none is presented."""
    key: str = ""
    """The path of a PEM file with the client certificate's unencrypted key. Set it together with `certificate`."""
    server_name: str = ""
    """The name that the service's certificate must match. Defaults to the host in the service's address."""

    @property
    def files(self) -> dict[str, str]:
        """The paths of the configured PEM files, by option name."""
        return {name: path for name in ("authority", "certificate", "key") if (path := getattr(self, name))}

    def server_name_override(self, host: str) -> str:
        """Return the normalized `server_name` if it differs from `host`, and otherwise "".

        The result helps to identify the handler's store, because a load balancer may choose the service by this name.
        """
        return "" if normalize_host(self.server_name) == normalize_host(host) else normalize_host(self.server_name)


def check_tls(handler: str, options: TlsOptions) -> None:
    """Validate the TLS options without reading their files. Raises `HandlerSettingsError`."""
    if bool(options.certificate) != bool(options.key):
        missing = "key" if options.certificate else "certificate"
        raise HandlerSettingsError(handler, f"tls.{missing}", "is missing", "give `certificate` and `key`, or neither")
    for name, path in options.files.items():
        if not Path(path).is_absolute():
            raise HandlerSettingsError(handler, f"tls.{name}", "is not an absolute path", "write its path in full")
    if options.server_name and find_host_problem(options.server_name):
        raise HandlerSettingsError(handler, "tls.server_name", "is not a host name", "write it as in the certificate")


def load_tls_context(handler: str, options: TlsOptions) -> ssl.SSLContext:
    """Read the TLS files, and return a client `SSLContext`. Raises `HandlerSettingsError`."""
    read_pems(handler, options)  # This reports unreadable files more precisely than `ssl` does.
    try:
        context = accept_common_authorities(ssl.create_default_context(cafile=options.authority or None))
    except (OSError, ValueError) as error:
        raise _build_unusable_file_error(handler, "authority", options.authority) from error
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    if options.certificate:
        try:
            context.load_cert_chain(options.certificate, options.key, password=_reject_encrypted_key)
        except (OSError, ValueError) as error:
            raise _build_unusable_file_error(handler, "certificate", options.certificate) from error
    return context


def read_pems(handler: str, options: TlsOptions) -> dict[str, bytes]:
    """Return the contents of the configured PEM files, by option name. Raises `HandlerSettingsError`."""
    pems = {}
    for name, path in options.files.items():
        try:
            pems[name] = read_pem(check_pem_file(path))
        except FileError as error:
            raise HandlerSettingsError(handler, f"tls.{name}", error.what, error.remedy) from error
        if b"-----BEGIN " not in pems[name]:
            raise _build_unusable_file_error(handler, name, path)
    return pems


def _reject_encrypted_key() -> str:
    """Fail when OpenSSL requests the password of an encrypted key, so that it does not prompt on the terminal."""
    raise ValueError("the key is encrypted")


def _build_unusable_file_error(handler: str, name: str, path: str) -> HandlerSettingsError:
    remedy = "use valid PEM files, with a key that matches the certificate and has no password"
    return HandlerSettingsError(handler, f"tls.{name}", f"{path} cannot be used", remedy)


# -- The base of both handlers -----------------------------------------------------------------------------------------

CHECK_TIMEOUT_S = 3.0


class ServiceOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The options that `http` and `grpc` handlers share."""

    tls: TlsOptions = TlsOptions()
    compares_tokens: bool = False
    """True if the service compares fencing tokens, and never deletes data with a higher token than the request's."""
    allow_addresses: list[str] = []
    """The non-public networks and addresses that the handler may connect to."""


class ServiceHandler[OptionsT: ServiceOptions](ExaminingHandler):
    """The base class of handlers that ask a remote service to delete a path.

    The handler cannot check fencing tokens itself, so it fences only if the service compares them.
    """

    slash_at_end: ClassVar[bool] = False

    def __init__(
        self,
        name: str,
        options: OptionsT,
        run_blocking: RunBlocking,
        resolve: Resolve,
        *,
        clock_s: Callable[[], float],
        store: Store | None = None,
    ) -> None:
        self._name = name
        self._options = options
        self._allowed = parse_allowed_addresses(name, options.allow_addresses)
        self._run_blocking = run_blocking
        self._resolve = resolve
        self._clock_s = clock_s
        self._stores = () if store is None else (store,)

    @override
    def canonical_target(self, parameters: Mapping[str, str]) -> str:
        path = "/".join(parse_path_segments(parameters, slash_at_end=self.slash_at_end))
        return f"{self.scheme}:/{self._name}/{path}"

    @override
    def fences(self, parameters: Mapping[str, str]) -> bool:
        return self._options.compares_tokens

    @override
    def list_stores(self) -> Sequence[Store]:
        return self._stores

    @override
    def watched_files(self) -> Sequence[str]:
        return tuple(self._options.tls.files.values())
