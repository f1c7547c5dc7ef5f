"""Parses the address of a MySQL or MariaDB database, as its frameworks write it. This module imports no driver.

No error and no `repr` contains the password. As with PostgreSQL, a server on another machine needs a choice about
TLS, because the usual default falls back to plain text. A parameter that is not known is refused, as it may ask for
protection.
"""

import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from urllib.parse import SplitResult, quote, unquote, unquote_to_bytes, urlencode, urlsplit

from garbagetruck.base.addresses import is_loopback
from garbagetruck.survey.databases.addresses import parse_parameters, simplify
from garbagetruck.survey.errors import Failure, SurveyError

PORT = 3306
TLS_MODES = ("DISABLED", "PREFERRED", "REQUIRED", "VERIFY_CA", "VERIFY_IDENTITY")

_FORM = "write mysql://USER@HOST:PORT/DATABASE; in a password, write / ? # @ [ ] as %2F %3F %23 %40 %5B %5D"
_PARAMETERS = frozendict(
    sslmode="ssl-mode",
    sslca="ssl-ca",
    sslcert="ssl-cert",
    sslkey="ssl-key",
    socket="socket",
    unixsocket="socket",
    user="user",
    password="password",  # noqa: S106  # the parameter's name
)
"""Maps each parameter, as `simplify` writes it, to its usual spelling."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Address:
    """Where a database is, and how to log in. A field that the address leaves out is empty."""

    title: str
    host: str
    port: int
    socket: str
    database: str
    user: str
    password: bytes = field(repr=False)
    tls_mode: str
    authority_file: str
    certificate_file: str
    key_file: str


def parse_address(dsn: str, environment: Mapping[str, str]) -> Address:
    """Parse an address that begins with `mysql:`. Without a password, it takes MYSQL_PWD. Raise `SurveyError`."""
    parts, port = _split(dsn)
    parameters = parse_parameters(parts, _find_parameter, secret=["password"], examples="socket, ssl-mode or ssl-ca")
    other_password = parameters.pop("password", "") or environment.get("MYSQL_PWD", "")
    server = parts.netloc.rpartition("@")[2]
    is_socket = unquote(server).startswith("/")  # as dj-database-url writes it
    host = "localhost" if is_socket else parts.hostname or "localhost"
    socket = unquote(server) if is_socket else parameters.get("socket", "")
    if not parts.path[1:]:
        raise _refuse("names no database", _FORM)
    account = f"{parts.username}@" if parts.username else ""
    query = f"?{urlencode(parameters, safe='/', quote_via=quote)}" if parameters else ""
    return Address(
        title=f"mysql://{account}{server}{parts.path}{query}",
        host=host,
        port=port,
        socket=socket,
        database=unquote(parts.path[1:]),
        user=unquote(parts.username or "") or parameters.get("user", ""),
        password=unquote_to_bytes(parts.password or "") or os.fsencode(other_password),
        tls_mode=_choose_tls_mode(parameters, is_local=bool(socket) or is_loopback(host)),
        authority_file=parameters.get("ssl-ca", ""),
        certificate_file=parameters.get("ssl-cert", ""),
        key_file=parameters.get("ssl-key", ""),
    )


def _split(dsn: str) -> tuple[SplitResult, int]:
    try:
        dsn.encode()
        parts = urlsplit(dsn, allow_fragments=False)
        port = parts.port
    except ValueError:
        raise _refuse("is not valid", _FORM) from None  # the cause would quote the password
    # An unescaped `/` or `?` ends the host early, and a part of the password would be shown as something else.
    rest = [each for each in parts.query.split("&") if not each.startswith(("user=", "password="))]
    if not dsn.startswith("mysql://") or port == 0 or any("@" in each for each in (parts.path, *rest)):
        raise _refuse("is not valid", _FORM)
    return parts, port or PORT


def _find_parameter(written: str) -> str | None:
    return _PARAMETERS.get(simplify(written))


def _choose_tls_mode(parameters: Mapping[str, str], *, is_local: bool) -> str:
    mode = parameters.get("ssl-mode", "").upper().replace("-", "_")
    has_authority = bool(parameters.get("ssl-ca"))
    has_certificate = bool(parameters.get("ssl-cert"))
    if not (mode or has_authority or is_local):
        remedy = "append ssl-mode=VERIFY_IDENTITY&ssl-ca=FILE; to connect without TLS, append ssl-mode=DISABLED"
        raise _refuse("connects to another machine and has no ssl-mode", remedy)
    if not mode and has_authority:
        return "VERIFY_IDENTITY"
    if not mode:
        return "REQUIRED" if has_certificate else "PREFERRED"
    if mode not in TLS_MODES:
        raise _refuse("has an ssl-mode that is not known", f"write one of {', '.join(TLS_MODES)}")
    if mode == "VERIFY_CA" and not has_authority:
        # The system's authorities certify anybody, so they prove nothing without the host's name.
        raise _refuse("has ssl-mode=VERIFY_CA and no ssl-ca", "append ssl-ca=FILE, or write ssl-mode=VERIFY_IDENTITY")
    if mode == "PREFERRED" and (has_authority or has_certificate):
        raise _refuse("has a certificate, which ssl-mode=PREFERRED would not use", "write ssl-mode=VERIFY_IDENTITY")
    return mode


def _refuse(problem: str, remedy: str) -> SurveyError:
    return SurveyError(Failure.SETTINGS, f"the MySQL address {problem}", remedy)
