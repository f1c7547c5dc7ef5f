"""Parses the address of a PostgreSQL database, for both the storage and the `sql` handler.

It accepts URIs as libpq and managed services write them, and decides how each parameter is applied. No error and no
`repr` contains a password. A parameter that requests a security feature is never dropped silently.

This module is pure. It must not import the driver, which is an optional dependency, and it does not deal with what
the database is used for.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from urllib.parse import SplitResult, parse_qsl, quote, unquote, urlencode, urlsplit, urlunsplit

SCHEMES = ("postgres", "postgresql")
SECRET_PARAMETERS = ("password", "sslpassword", "oauth_client_secret", "scram_client_key", "scram_server_key")
PORT_MAX = 65_535

TLS_VARIABLES = {
    "sslmode": "PGSSLMODE",
    "sslrootcert": "PGSSLROOTCERT",
    "sslcrl": "PGSSLCRL",
    "sslcert": "PGSSLCERT",
    "sslkey": "PGSSLKEY",
    "ssl_min_protocol_version": "PGSSLMINPROTOCOLVERSION",
    "ssl_max_protocol_version": "PGSSLMAXPROTOCOLVERSION",
}
"""Maps each TLS parameter to the environment variable that libpq reads if the address omits the parameter."""

_FOR_DRIVER = {*TLS_VARIABLES, "sslpassword", "sslnegotiation", "passfile", "service", "krbsrvname", "gsslib", "port"}
_READ_HERE = {"host", "user", "password", "dbname", "database", "options", "connect_timeout", "schema"}
_IGNORED = {
    # The node sets the timeouts, application name and encoding itself.
    "keepalives",
    "keepalives_idle",
    "keepalives_interval",
    "keepalives_count",
    "tcp_user_timeout",
    "application_name",
    "fallback_application_name",
    "client_encoding",
    "load_balance_hosts",
    "sslcompression",
    "max_protocol_version",
    # Managed services add these parameters for other drivers and their connection pools.
    "pgbouncer",
    "supa",
    "connection_limit",
    "pool_timeout",
    "statement_cache_size",
    "uselibpqcompat",
}
_TLS_VERSIONS = ("TLSv1", "TLSv1.1", "TLSv1.2", "TLSv1.3")
_CHOICES: Mapping[str, tuple[str, ...]] = {
    "sslmode": ("disable", "allow", "prefer", "require", "verify-ca", "verify-full"),
    "ssl": ("true",),
    "ssl_min_protocol_version": _TLS_VERSIONS,
    "ssl_max_protocol_version": _TLS_VERSIONS,
    "channel_binding": ("disable", "prefer", "require"),
    "target_session_attrs": ("any", "read-write", "read-only", "primary", "standby", "prefer-standby"),
    "gssencmode": ("disable", "prefer"),
    "gssdelegation": ("0",),
    "sslcertmode": ("allow",),
    "sslsni": ("1",),
    "min_protocol_version": ("3.0",),
}
_UNSUPPORTED = {
    "hostaddr",
    "replication",
    "require_auth",
    "requirepeer",
    "requiressl",
    "sslcrldir",
    "sslkeylogfile",
    "oauth_issuer",
    "oauth_client_id",
    "oauth_client_secret",
    "oauth_scope",
    "scram_client_key",
    "scram_server_key",
}
KNOWN_PARAMETERS = {*_FOR_DRIVER, *_READ_HERE, *_IGNORED, *_CHOICES, *_UNSUPPORTED}

_SETTING_IN_OPTIONS = re.compile(r"(?<!\S)(?:-c\s*|--)([\w.-]+)=((?:\\.|\S)*)")
_PLUS_FOR_SPACE = re.compile(r"\+(?=-[-c])|(?<=^-c)\+|(?<=[+ ]-c)\+")
"""Matches a `+` next to a `-c` or `--` switch in `options`, where URL builders use it to encode a space."""
_HOST_AND_PORT = re.compile(r"(?:\[([^\]]+)\]|([^:]*))(?::([^:]*))?")
_NUMBER = re.compile(r"[0-9]{1,9}")


@dataclass(frozen=True, slots=True)
class Host:
    """One server in an address. `name` is a host name, an IP address or the folder of a Unix socket.

    A field that is None falls back to libpq's environment variables and defaults.
    """

    name: str | None = None
    port: int | None = None


class Address:
    """A parsed PostgreSQL URI. The constructor raises ValueError if the text is not such a URI.

    If the URI parses but is unusable, `problem` is set instead. That makes connections fail.
    """

    def __init__(self, dsn: str) -> None:
        parts = split_uri(dsn)
        account, at, hosts = parts.netloc.rpartition("@")  # a password may contain "@", but a host cannot
        user, colon, password = account.partition(":")
        pairs = parse_qsl(parts.query.replace("+", "%2B"))  # unlike in form data, "+" is not a space here
        params = dict(pairs)
        self.user = unquote(user) or params.get("user")
        default_password = "" if colon else None
        self.password = unquote(password) or params.get("password", default_password)
        self.database = unquote(parts.path[1:]) or params.get("dbname") or params.get("database")
        shown = urlencode([pair for pair in pairs if not _is_secret(pair[0])], safe="/", quote_via=quote)
        self.described = urlunsplit((parts.scheme, f"{user}{at}{hosts}", parts.path, shown, ""))
        """The address for display, without secrets."""
        self.requires_channel_binding = params.get("channel_binding") == "require"
        self.has_ignored_host = bool(hosts and params.get("host"))
        self.target_session_attrs = params.get("target_session_attrs")
        self.for_driver = {
            name: value for name, value in params.items() if name in _FOR_DRIVER
        } | _derive_tls_parameters(params)
        """The parameters that are passed on to the driver, which accepts them under libpq's names."""
        self.at_start, self.settings = _extract_server_settings(params)
        """The server settings to send when connecting (`at_start`), and to set in each transaction (`settings`)."""
        self.hosts: tuple[Host, ...] = ()
        self.host_timeout_s = 0
        """The timeout for connecting to one host, or 0 if there is no timeout per host."""
        self.is_malformed = any("=" not in each for each in parts.query.split("&") if each)
        self.problem = ""
        """A message that explains why the address is unusable and how to fix it. Empty if the address is usable."""
        try:
            self.hosts = _parse_hosts(hosts, params)
            self.host_timeout_s = _parse_number("connect_timeout", params.get("connect_timeout", "0"))
            _validate_parameters(params, is_malformed=self.is_malformed)
        except ValueError as error:
            self.problem = f"the address {error}"


def split_uri(dsn: str) -> SplitResult:
    """Raise ValueError, which quotes nothing, if the text is not a PostgreSQL URI."""
    try:
        parts = urlsplit(dsn, allow_fragments=False)
    except ValueError:
        # The original exception's message quotes the URI, including the password.
        brackets = "; replace any placeholder in brackets, and in a password, write [ ] as %5B %5D"
        raise ValueError(f"this is not a valid PostgreSQL address{brackets if '[' in dsn else ''}") from None
    if parts.scheme not in SCHEMES:
        raise ValueError("the address of a PostgreSQL server must begin with postgresql://")
    if _has_unescaped_password(parts):
        raise ValueError("the address has an @ after the host; in a password, write / ? # @ as %2F %3F %23 %40")
    return parts


def _is_secret(name: str) -> bool:
    """Return True for a parameter that has a secret, also as other drivers spell it."""
    return name.lower() in (*SECRET_PARAMETERS, "pwd", "passwd")


def _has_unescaped_password(parts: SplitResult) -> bool:
    """Return True if the URI's password seems to contain an unescaped `/`, `?` or `#`.

    Such a character ends the URI's host part early, so part of the password would be mistaken for a host or a database.
    """
    if "@" in parts.path:
        return True
    has_account = "@" in parts.netloc
    if has_account and parts.path:
        return False
    may_contain_at = KNOWN_PARAMETERS if has_account else {"user", "password"}
    return any("@" in each and each.partition("=")[0] not in may_contain_at for each in parts.query.split("&"))


def _parse_hosts(written: str, params: Mapping[str, str]) -> tuple[Host, ...]:
    """Parse the comma-separated hosts from the URI's host part `written`, or else from its `host` parameter."""
    names = (written or params.get("host", "")).split(",")
    ports = params.get("port", "").split(",")
    if names == [""]:
        return (Host(),)
    if len(ports) not in (1, len(names)):
        raise ValueError(f"has {len(ports)} ports for {len(names)} hosts; write one port, or one for each host")
    hosts = []
    for each, default_port in zip(names, ports * len(names), strict=False):
        found = None if each.startswith("/") else _HOST_AND_PORT.fullmatch(each)
        if found:
            name = found[1] or found[2]
            port = found[3] or default_port
        else:
            name = each
            port = default_port
        if port and not 0 < _parse_number("port", port) <= PORT_MAX:
            raise ValueError(f"has a port that is out of bounds; write 1 to {PORT_MAX}")
        if written:  # a name from the `host` parameter has already been unquoted
            name = unquote(name)
        port_number = int(port) if port else None
        hosts.append(Host(name or None, port_number))
    return tuple(hosts)


def _parse_number(name: str, written: str) -> int:
    if not _NUMBER.fullmatch(written):
        raise ValueError(f"has a {name} that is not a number; use only digits")
    return int(written)


def _validate_parameters(params: Mapping[str, str], *, is_malformed: bool) -> None:
    """Raise ValueError if a query parameter is malformed, unsupported or in conflict with another."""
    if is_malformed:
        raise ValueError("has a parameter without a value; write NAME=VALUE, and & within a value as %26")
    for name, value in params.items():
        if _is_secret(name) and name not in SECRET_PARAMETERS:
            raise ValueError(f"has {name}, which PostgreSQL does not know; write password, in lower case")
        if name in _UNSUPPORTED:
            raise ValueError(f"has {name}, which is not supported; leave it out")
        if name in _CHOICES and value.replace("verify_", "verify-") not in _CHOICES[name]:
            raise ValueError(f"has a value of {name} that is not supported; write {' or '.join(_CHOICES[name])}")
    if params.get("channel_binding") == "require" and params.get("sslmode") == "disable":
        raise ValueError("has channel_binding=require, which needs TLS, and sslmode=disable; leave one of them out")


def _derive_tls_parameters(params: Mapping[str, str]) -> dict[str, str]:
    """Return the TLS parameters that are implied by `channel_binding`, `sslrootcert=system` or `ssl`.

    The driver does not support channel binding, but verifying the server's certificate and host name also prevents a
    man-in-the-middle attack. The system's CAs issue certificates to anybody, so they prove nothing unless the host name
    is verified.
    """
    must_verify = params.get("channel_binding") == "require" or params.get("sslrootcert") == "system"
    if must_verify and params.get("sslmode") != "disable":
        return {"sslmode": "verify-full", "sslrootcert": params.get("sslrootcert", "system")}
    if "ssl" in params and "sslmode" not in params:
        return {"sslmode": "require"}
    return {}


def _extract_server_settings(params: Mapping[str, str]) -> tuple[dict[str, str], dict[str, str]]:
    """Return the server settings to send when connecting, and those to set in each transaction.

    Any unknown parameter of the address is treated as a server setting.
    """
    options = _PLUS_FOR_SPACE.sub(" ", params.get("options", ""))
    settings = {
        name.replace("-", "_").lower(): re.sub(r"\\(.)", r"\1", value)
        for name, value in _SETTING_IN_OPTIONS.findall(options)
    }
    if "schema" in params:
        settings["search_path"] = '"{}"'.format(params["schema"].replace('"', '""'))
    settings |= {name.lower(): value for name, value in params.items() if name not in KNOWN_PARAMETERS}
    # A `default_transaction_*` setting would come too late if it were set inside the transaction.
    at_start = {name: settings.pop(name) for name in list(settings) if name.startswith("default_transaction_")}
    if routing := _SETTING_IN_OPTIONS.sub("", options).strip():
        at_start["options"] = routing  # a managed service's proxy routes by options such as endpoint=NAME
    return at_start, {name: value for name, value in settings.items() if name not in _IGNORED}
