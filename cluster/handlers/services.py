"""The base of the `http` and `grpc` handlers: allowed addresses, answers, headers, paths and TLS.

Invariants:

- A handler connects only to public addresses and to those that the operator allows. It uses the addresses that were
  checked, never a second answer of the resolver.
- One refused address refuses the whole name. An IPv4 address embedded in an IPv6 one is checked as well.
- A cloud's metadata address must be allowed by itself: a network that contains it is not enough.
- TLS always verifies the certificate and the name. No option turns that off.
- No error contains a secret or the content of a file.

Must not know: which service is called.
"""

import asyncio
import ipaddress
import re
import socket
import ssl
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import nullcontext
from datetime import UTC
from email.utils import parsedate_to_datetime
from pathlib import Path
from typing import ClassVar, Generic, TypeVar
from urllib.parse import SplitResult, urlsplit

import msgspec
from typing_extensions import override

from garbagetruck.base.printing import without_secrets
from garbagetruck.base.reading import FileError, pem_path, read_pem
from garbagetruck.cluster.handlers import check_keys
from garbagetruck.cluster.handlers.blocking import RunBlocking
from garbagetruck.cluster.handlers.interface import Handler, InvalidParametersError, Store
from garbagetruck.cluster.handlers.settings import HandlerSettingsError

# -- Allowed addresses -------------------------------------------------------------------------------------------------

PORTS = {"http": 80, "https": 443}
NETWORKS_MAX = 64
RESOLVED_MAX = 16
"""At most this many addresses of one name are tried."""
RESOLVED_FOR_S = 10
"""How long checked addresses are cached, since many attempts begin together."""

Address = ipaddress.IPv4Address | ipaddress.IPv6Address
Network = ipaddress.IPv4Network | ipaddress.IPv6Network
Resolve = Callable[[str, int], Awaitable[Sequence[str]]]
"""Names to addresses, as text. Raises `OSError`."""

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
        "168.63.129.16",  # Azure; it looks like a public address
        "192.0.0.192",  # Oracle
        "fe80::a9fe:a9fe",  # OpenStack
        "fd00:a9fe:a9fe::1",  # Akamai
    )
)
_GLOBAL_UNICAST = ipaddress.IPv6Network("2000::/3")
_NAT64 = ipaddress.IPv6Network("64:ff9b::/96")  # RFC 6052
_NAT64_LOCAL = ipaddress.IPv6Network("64:ff9b:1::/48")  # RFC 8215
_COMPATIBLE = ipaddress.IPv6Network("::/96")  # RFC 4291 section 2.5.5.1, out of use
_FORMER = ipaddress.ip_network("::/127")  # unspecified and loopback, which merely look compatible
_SHARED = ipaddress.IPv4Network("100.64.0.0/10")  # RFC 6598
_NAME = re.compile(
    r"(?=.{1,253}\Z)(?:[A-Za-z0-9_](?:[A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?\.)*[A-Za-z0-9](?:[A-Za-z0-9-]{0,61}[A-Za-z0-9])?\.?"
)
_NUMBER = re.compile(r"(?:[0-9]+|0[xX][0-9A-Fa-f]*)")


class AddressRefusedError(Exception):
    """A name resolves to a forbidden address. `str()` names the option that would allow it."""


class AllowedAddresses:
    """What one handler may connect to. Any thread."""

    def __init__(self, networks: Sequence[Network]) -> None:
        self._networks = tuple(networks)

    def refusal(self, text: str) -> str | None:
        """Why this address must not be connected to, or None. `text` is an address as a resolver gives it."""
        address = ipaddress.ip_address(text.partition("%")[0])  # the interface does not matter
        kind = self._refused_kind(address)
        return None if kind is None else f"{address} is {kind}; name it in `allow_addresses` if that is meant"

    async def resolve(self, host: str, port: int, by: Resolve) -> tuple[str, ...]:
        """Addresses of `host`, each of which may be connected to. Raises `AddressRefusedError`, `OSError`."""
        found = (host,) if _is_address(host) else tuple(dict.fromkeys(await by(host, port)))[:RESOLVED_MAX]
        return self.checked(host, found)

    def checked(self, host: str, found: Sequence[str]) -> tuple[str, ...]:
        """`found` if there are any and all may be connected to. Raises `AddressRefusedError`, `OSError`."""
        if not found:
            raise OSError(f"{host} has no address")
        for text in found:
            reason = self.refusal(text)
            if reason is not None:
                named = reason if text == host else f"{host} leads to {text}, and {reason}"
                raise AddressRefusedError(named)
        return tuple(found)

    def _refused_kind(self, address: Address) -> str | None:
        inner = _embedded(address)
        if address in _METADATA or inner in _METADATA:
            alone = any(each.num_addresses == 1 and address in each for each in self._networks)
            return None if alone else "an address from which a cloud hands out credentials"
        named = any(address.version == each.version and address in each for each in self._networks)
        if inner is not None:
            kind = self._refused_kind(inner)
            if kind is not None:
                return f"the IPv4 address {inner} in another form, which is {kind}"
            return None if named else f"the IPv4 address {inner} in another form"
        return None if named else _kind(address)


def _kind(address: Address) -> str | None:
    """Describe an address that is not public. None for a public one."""
    kinds = (
        (address.is_loopback, "a loopback address"),
        (address.is_link_local, "a link-local address"),
        (address.is_multicast, "a multicast address"),
        (address.is_unspecified, "the unspecified address"),
        (address in _SHARED if address.version == 4 else False, "a carrier's shared address"),  # noqa: PLR2004 - IPv4
        (address.is_private, "a private or reserved address"),
        (not address.is_global, "not a public address"),
        (address.version == 6 and address not in _GLOBAL_UNICAST, "not a public address"),  # noqa: PLR2004 - IPv6
    )
    return next((kind for holds, kind in kinds if holds), None)


def _embedded(address: Address) -> ipaddress.IPv4Address | None:
    """The IPv4 address that is embedded in an IPv6 address, if any."""
    if isinstance(address, ipaddress.IPv4Address):
        return None
    if address.teredo is not None:
        return address.teredo[1]
    if address in _NAT64 or address in _NAT64_LOCAL or (address in _COMPATIBLE and address not in _FORMER):
        return ipaddress.IPv4Address(int(address) & 0xFFFF_FFFF)
    return address.ipv4_mapped or address.sixtofour


def read_networks(handler: str, given: Sequence[str]) -> AllowedAddresses:
    """Read `allow_addresses`. Raises `HandlerSettingsError`."""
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


def host_problem(host: str) -> str | None:
    """Return what is wrong with a host, given without brackets. None for a plain name or address.

    `2130706433`, `0x7f.1` and `0177.0.0.1` are refused: some parsers read them as names, others as 127.0.0.1.
    """
    if _is_address(host):
        return None
    if _NUMBER.fullmatch(host.rstrip(".").rpartition(".")[2]):
        return "is a number that resolvers take for an address; write that address in full, as in 192.0.2.7"
    return None if _NAME.fullmatch(host) else "is not a plain host name"


def check_host(handler: str, option: str, host: str, allow_addresses: Sequence[str], remedy: str) -> None:
    """Refuse a malformed host and a forbidden address. A name's addresses are checked when it is resolved."""
    if problem := host_problem(host):
        raise HandlerSettingsError(handler, option, f"its host {problem}", remedy)
    allowed = read_networks(handler, allow_addresses)
    if _is_address(host) and (refusal := allowed.refusal(host)):
        raise HandlerSettingsError(handler, option, *refusal.split("; ", 1))


def split_url(handler: str, option: str, url: str, remedy: str) -> SplitResult:
    """Parse an http or https address that has a host. Raises `HandlerSettingsError`."""
    try:
        parts = urlsplit(url)
        port = parts.port
    except ValueError:
        raise HandlerSettingsError(handler, option, "is not an address", remedy) from None
    if parts.scheme not in ("http", "https") or not parts.hostname or port == 0:
        raise HandlerSettingsError(handler, option, "is not an http or https address", remedy)
    return parts


def plain_host(host: str) -> str:
    """The canonical form of a valid host, for comparing."""
    return str(ipaddress.ip_address(host)) if _is_address(host) else host.lower().rstrip(".")


def place_of(host: str, port: int | None) -> str:
    """A host and its port, if it has one, in the spelling that the cluster records."""
    host = plain_host(host)
    host = "localhost" if host in ("127.0.0.1", "::1") else f"[{host}]" if ":" in host else host
    return f"{host}:{port}" if port else host


def place_of_url(url: str) -> str:
    """The server of a valid address. Scheme and default port are left out, so that turning TLS on moves nothing."""
    parts = urlsplit(url)
    return place_of(parts.hostname or "", None if parts.port == PORTS[parts.scheme] else parts.port)


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True


async def resolve_by_system(host: str, port: int) -> Sequence[str]:
    """Ask the machine's resolver, in a thread of the loop's own."""
    found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    return [str(each[4][0]) for each in found]


def resolve_blocking(host: str, port: int) -> Sequence[str]:
    """Ask the machine's resolver, in this thread."""
    return [str(each[4][0]) for each in socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)]


# -- Texts and delays in answers ---------------------------------------------------------------------------------------

ANSWER_CHARACTERS_SHOWN = 200
AGAIN_S_MIN, AGAIN_S_MAX = 1.0, 86_400.0
"""Bounds for the delay that a service asks for."""
SECRET_CHARACTERS_MIN = 8
"""Shorter words, such as `Bearer`, are no secrets."""


def secrets_in(values: Iterable[str]) -> tuple[str, ...]:
    """The parts of credentials that a service may echo, as in `invalid token …`."""
    words = {word for value in values for word in value.split() if len(word) >= SECRET_CHARACTERS_MIN}
    return tuple(sorted(words, key=len, reverse=True))  # one may be a part of another


def shown(answer: bytes | str, secrets: Sequence[str] = ()) -> str:
    """Return `: ` and the beginning of an answer on one line, with `secrets` hidden. Empty for an empty answer."""
    given = without_secrets(answer.decode("utf-8", "replace") if isinstance(answer, bytes) else answer, secrets)
    text = "".join(each if each.isprintable() else " " for each in given[: 4 * ANSWER_CHARACTERS_SHOWN])
    text = " ".join(text.split())[:ANSWER_CHARACTERS_SHOWN]
    return f": {text}" if text else ""


def again_in(seconds: float) -> float:
    """Clamp a delay to the bounds."""
    return min(max(seconds, AGAIN_S_MIN), AGAIN_S_MAX)


def retry_after_s(headers: Mapping[str, str], now_s: float) -> float | None:
    """Read `Retry-After` (RFC 9110 section 10.2.3) as seconds within the bounds. None if it is missing or invalid.

    A date counts from the answer's `Date`, or without one from `now_s`, which is Unix time.
    """
    said = headers.get("Retry-After", "").strip()
    if said.isascii() and said.isdigit():
        return again_in(float(said))
    until_s = _date_s(said)
    if until_s is None:
        return None
    answered_s = _date_s(headers.get("Date", ""))
    return again_in(until_s - (now_s if answered_s is None else answered_s))


def _date_s(text: str) -> float | None:
    """A date in any of HTTP's three forms, in seconds since 1970; None for anything else."""
    try:
        read = parsedate_to_datetime(text)
    except (ValueError, OverflowError):
        return None
    return (read if read.tzinfo else read.replace(tzinfo=UTC)).timestamp()


# -- Values of headers and metadata ------------------------------------------------------------------------------------

VALUE_BYTES_MAX = 8_192
_SENDABLE = re.compile(r"[\x21-\x7e](?:[\x20-\x7e]*[\x21-\x7e])?")  # RFC 9110 section 5.5, without obs-text


def check_sendable(handler: str, option: str, value: str) -> None:
    """Raises `HandlerSettingsError`, which does not quote the value."""
    if len(value) > VALUE_BYTES_MAX or not _SENDABLE.fullmatch(value):
        remedy = f"use 1 to {VALUE_BYTES_MAX} printable ASCII characters"
        raise HandlerSettingsError(handler, option, "its value cannot be sent", remedy)


# -- A client's path ---------------------------------------------------------------------------------------------------

PATH_BYTES_MAX = 2_048
SEGMENTS_MAX = 64


def path_segments(parameters: Mapping[str, str], *, slash_at_end: bool = False) -> list[str]:
    """Split `path`, the only parameter. The rules are strict, so that one thing has one path.

    `slash_at_end` allows a trailing slash. Raises `InvalidParametersError`.
    """
    check_keys(parameters, ("path",), "give `path` alone")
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
    segments = (path.removesuffix("/") if slash_at_end else path).split("/")
    if any(segment in ("", ".", "..") for segment in segments):
        raise InvalidParametersError(
            "path", "contains an empty segment, `.` or `..`", "name the path plainly, as in rows/42"
        )
    if len(path.encode()) > PATH_BYTES_MAX or len(segments) > SEGMENTS_MAX:
        raise InvalidParametersError(
            "path", "is too long", f"use at most {PATH_BYTES_MAX} bytes and {SEGMENTS_MAX} segments"
        )
    return segments


# -- TLS ---------------------------------------------------------------------------------------------------------------


class TlsOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The table `tls` of a handler."""

    authority: str = ""
    """A PEM file of the authorities that sign the service's certificate; by default, those of the machine."""
    certificate: str = ""
    """A PEM file of the certificate that the node shows, its chain included; by default it shows none."""
    key: str = ""
    """A PEM file of its key, not encrypted. Both or neither."""
    server_name: str = ""
    """The name that the service's certificate must bear; by default, the host of the address."""

    @property
    def files(self) -> dict[str, str]:
        """The configured paths, by option."""
        return {name: path for name in ("authority", "certificate", "key") if (path := getattr(self, name))}

    def other_name_than(self, host: str) -> str:
        """`server_name` unless it is this host's. A balancer may choose the service by it."""
        return "" if plain_host(self.server_name) == plain_host(host) else plain_host(self.server_name)


def check_tls(handler: str, options: TlsOptions) -> None:
    """Check what can be checked without reading the files. Raises `HandlerSettingsError`."""
    if bool(options.certificate) != bool(options.key):
        missing = "key" if options.certificate else "certificate"
        raise HandlerSettingsError(handler, f"tls.{missing}", "is missing", "give `certificate` and `key`, or neither")
    for name, path in options.files.items():
        if not Path(path).is_absolute():
            raise HandlerSettingsError(handler, f"tls.{name}", "is not an absolute path", "write its path in full")
    if options.server_name and host_problem(options.server_name):
        raise HandlerSettingsError(handler, "tls.server_name", "is not a host name", "write it as in the certificate")


def load_context(handler: str, options: TlsOptions) -> ssl.SSLContext:
    """A context for connecting; reads files. Raises `HandlerSettingsError`."""
    read_pems(handler, options)  # its errors are more precise
    try:
        with pem_path(options.authority) if options.authority else nullcontext() as authority:
            context = ssl.create_default_context(cafile=authority)
    except (OSError, ValueError) as error:
        raise _unusable(handler, "authority", options.authority) from error
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    if options.certificate:
        try:
            with pem_path(options.certificate) as certificate, pem_path(options.key) as key:
                context.load_cert_chain(certificate, key, password=_no_password)
        except (OSError, ValueError) as error:
            raise _unusable(handler, "certificate", options.certificate) from error
    return context


def read_pems(handler: str, options: TlsOptions) -> dict[str, bytes]:
    """The contents of the configured files, by option. Raises `HandlerSettingsError`."""
    pems = {}
    for name, path in options.files.items():
        try:
            pems[name] = read_pem(path)
        except FileError as error:
            raise HandlerSettingsError(handler, f"tls.{name}", error.what, error.remedy) from error
        if b"-----BEGIN " not in pems[name]:
            raise _unusable(handler, name, path)
    return pems


def _no_password() -> str:
    raise ValueError("the key is encrypted")


def _unusable(handler: str, name: str, path: str) -> HandlerSettingsError:
    remedy = "put PEM files there that belong together, the key without a password"
    return HandlerSettingsError(handler, f"tls.{name}", f"{path} cannot be used", remedy)


# -- The base of both handlers -----------------------------------------------------------------------------------------

CHECK_TIMEOUT_S = 3.0


class ServiceOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The options that `http` and `grpc` handlers share."""

    tls: TlsOptions = TlsOptions()
    compares_tokens: bool = False
    """Whether the service spares what was written under a higher token than a call's."""
    allow_addresses: list[str] = []
    """Networks beyond the public ones that the service may be in."""


OptionsT = TypeVar("OptionsT", bound=ServiceOptions)


class ServiceHandler(Handler, Generic[OptionsT]):
    """Asks a service to remove a path. Only the service can fence."""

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
        self._allowed = read_networks(name, options.allow_addresses)
        self._run_blocking = run_blocking
        self._resolve = resolve
        self._clock_s = clock_s
        self._stores = () if store is None else (store,)

    @override
    def canonical_target(self, parameters: Mapping[str, str]) -> str:
        return f"{self.scheme}:/{self._name}/{'/'.join(path_segments(parameters, slash_at_end=self.slash_at_end))}"

    @override
    def fences(self, parameters: Mapping[str, str]) -> bool:
        return self._options.compares_tokens

    @override
    def list_stores(self) -> Sequence[Store]:
        return self._stores

    @override
    def watched_files(self) -> Sequence[str]:
        return tuple(self._options.tls.files.values())
