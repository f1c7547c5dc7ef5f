"""The address of a PostgreSQL database, for the storage and the `sql` handler alike.

Duty: read a URI as libpq and managed services write it, and decide what becomes of each of its parameters.
Invariants: pure. No error and no `repr` holds a password. No parameter that asks for protection is dropped silently.
Must not know: the driver, which is an extra; what the database is used for.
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
"""The parameters of TLS, each with the variable that libpq reads where the address has none."""

_FOR_DRIVER = {*TLS_VARIABLES, "sslpassword", "sslnegotiation", "passfile", "service", "krbsrvname", "gsslib", "port"}
_READ_HERE = {"host", "user", "password", "dbname", "database", "options", "connect_timeout", "schema"}
_IGNORED = {
    # The node has its own timeouts, name and encoding.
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
    # Services add these for other drivers and their pools.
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
_KNOWN = {*_FOR_DRIVER, *_READ_HERE, *_IGNORED, *_CHOICES, *_UNSUPPORTED}

_SETTING_IN_OPTIONS = re.compile(r"(?<!\S)(?:-c\s*|--)([\w.-]+)=((?:\\.|\S)*)")
_PLUS_FOR_SPACE = re.compile(r"\+(?=-[-c])|(?<=^-c)\+|(?<=[+ ]-c)\+")
"""Around a switch in `options`, where URL builders write a plus for the space."""
_HOST_AND_PORT = re.compile(r"(?:\[([^\]]+)\]|([^:]*))(?::([^:]*))?")
_NUMBER = re.compile(r"[0-9]{1,9}")


@dataclass(frozen=True, slots=True)
class Host:
    """A name, an IP address or the folder of a Unix socket. None leaves a part to libpq's variables and defaults."""

    name: str | None = None
    port: int | None = None


class Address:
    """A parsed URI. Raises ValueError if the text is not a PostgreSQL URI.

    An address that parses but cannot be used has a `problem` instead: it must fail connections, not a node's start.
    """

    def __init__(self, dsn: str) -> None:
        parts = _split(dsn)
        account, at, hosts = parts.netloc.rpartition("@")  # the last: a password may hold one, a host cannot
        user, colon, password = account.partition(":")
        pairs = parse_qsl(parts.query.replace("+", "%2B"))  # a URI is no form: a plus is a plus
        given = dict(pairs)
        self.user = unquote(user) or given.get("user")
        self.password = unquote(password) or given.get("password", "" if colon else None)
        self.database = unquote(parts.path[1:]) or given.get("dbname") or given.get("database")
        shown = urlencode([pair for pair in pairs if pair[0] not in SECRET_PARAMETERS], safe="/", quote_via=quote)
        self.described = urlunsplit((parts.scheme, f"{user}{at}{hosts}", parts.path, shown, ""))
        """The address for display, without secrets."""
        self.target_session_attrs = given.get("target_session_attrs")
        self.for_driver = {name: value for name, value in given.items() if name in _FOR_DRIVER} | _implied_tls(given)
        """The parameters that the driver knows by libpq's names."""
        self.at_start, self.settings = _server_settings(given)
        """What the server is sent when a connection begins, and what is set in each transaction."""
        self.hosts: tuple[Host, ...] = ()
        self.host_timeout_s = 0
        """The most that one host may take to connect; 0 for no such limit."""
        self.is_malformed = any("=" not in each for each in parts.query.split("&") if each)
        self.problem = ""
        """Why no connection can be made as the address asks, with the remedy; empty when one can."""
        try:
            self.hosts = _hosts(hosts, given)
            self.host_timeout_s = _number("connect_timeout", given.get("connect_timeout", "0"))
            _check(given, is_malformed=self.is_malformed)
        except ValueError as error:
            self.problem = f"the address {error}"


def _split(dsn: str) -> SplitResult:
    try:
        parts = urlsplit(dsn, allow_fragments=False)
    except ValueError:
        # Its own message repeats what was given, with the password.
        raise ValueError("this is no address of a PostgreSQL server") from None
    if _is_cut_within_a_password(parts):
        raise ValueError("an @ stands behind the server's part; of a password, write / ? # @ as %2F %3F %23 %40")
    if parts.scheme not in SCHEMES:
        raise ValueError("the address of a PostgreSQL server begins with postgresql://")
    return parts


def _is_cut_within_a_password(parts: SplitResult) -> bool:
    """A `/`, `?` or `#` in a password ends the server's part, so a piece of it would pass for a host or a database."""
    may_hold_one = _KNOWN if "@" in parts.netloc else {"user", "password"}
    asked = () if "@" in parts.netloc and parts.path else parts.query.split("&")
    return "@" in parts.path or any("@" in each and each.partition("=")[0] not in may_hold_one for each in asked)


def _hosts(written: str, given: Mapping[str, str]) -> tuple[Host, ...]:
    names = (written or given.get("host", "")).split(",")
    ports = given.get("port", "").split(",")
    if names == [""]:
        return (Host(),)
    if len(ports) not in (1, len(names)):
        raise ValueError(f"has {len(ports)} ports for {len(names)} hosts; write one port, or one for each host")
    hosts = []
    for each, common in zip(names, ports * len(names), strict=False):
        found = None if each.startswith("/") else _HOST_AND_PORT.fullmatch(each)
        name, port = (found[1] or found[2], found[3] or common) if found else (each, common)
        if port and not 0 < _number("port", port) <= PORT_MAX:
            raise ValueError(f"has a port that is out of bounds; write 1 to {PORT_MAX}")
        hosts.append(Host((unquote(name) if written else name) or None, int(port) if port else None))
    return tuple(hosts)


def _number(name: str, written: str) -> int:
    if not _NUMBER.fullmatch(written):
        raise ValueError(f"has a {name} that is no number; write digits")
    return int(written)


def _check(given: Mapping[str, str], *, is_malformed: bool) -> None:
    if is_malformed:
        raise ValueError("has a parameter without a value; write NAME=VALUE, and & within a value as %26")
    for name, value in given.items():
        if name in _UNSUPPORTED:
            raise ValueError(f"has {name}, which is not supported; leave it out")
        if name in _CHOICES and value.replace("verify_", "verify-") not in _CHOICES[name]:
            raise ValueError(f"has a value of {name} that is not supported; write {' or '.join(_CHOICES[name])}")
    if given.get("channel_binding") == "require" and given.get("sslmode") == "disable":
        raise ValueError("has channel_binding=require, which needs TLS, and sslmode=disable; leave one of them out")


def _implied_tls(given: Mapping[str, str]) -> dict[str, str]:
    """What other parameters say about TLS.

    The driver has no channel binding. Verifying the server's certificate and name keeps out a man in the middle, too.
    The system's authorities sign for anybody, so they prove nothing unless the name is verified.
    """
    verified = given.get("channel_binding") == "require" or given.get("sslrootcert") == "system"
    if verified and given.get("sslmode") != "disable":
        return {"sslmode": "verify-full", "sslrootcert": given.get("sslrootcert", "system")}
    return {"sslmode": "require"} if "ssl" in given and "sslmode" not in given else {}


def _server_settings(given: Mapping[str, str]) -> tuple[dict[str, str], dict[str, str]]:
    """Those for a connection's start, and those for each transaction. Any unknown parameter is a server's setting."""
    options = _PLUS_FOR_SPACE.sub(" ", given.get("options", ""))
    settings = {
        name.replace("-", "_").lower(): re.sub(r"\\(.)", r"\1", value)
        for name, value in _SETTING_IN_OPTIONS.findall(options)
    }
    if "schema" in given:
        settings["search_path"] = '"{}"'.format(given["schema"].replace('"', '""'))
    settings |= {name.lower(): value for name, value in given.items() if name not in _KNOWN}
    # Defaults of transactions would come too late within one.
    at_start = {name: settings.pop(name) for name in list(settings) if name.startswith("default_transaction_")}
    if routing := _SETTING_IN_OPTIONS.sub("", options).strip():
        at_start["options"] = routing  # for a service's proxy, as in endpoint=NAME
    return at_start, {name: value for name, value in settings.items() if name not in _IGNORED}
