"""Validates the `dsn` of an `sql` handler, describes its database as a store, and opens that for a survey.

Invariants:

- An address on another host must state its TLS mode.
- An address means the same database on every node, whatever its variables and its working directory are.
- No error contains the address or the password.

Only `read_password` and `open_for_survey` perform I/O.
"""

import re
from collections.abc import Iterator
from contextlib import contextmanager

from garbagetruck.base.reading import FileError, read_secret
from garbagetruck.cluster.handlers.interface import Store
from garbagetruck.cluster.handlers.services import format_store_address
from garbagetruck.cluster.handlers.settings import HandlerSettingsError, serialize_store_options
from garbagetruck.storage.postgres.address import Address
from garbagetruck.storage.postgres.tls_mode import CHOOSE_TLS_MODE, NO_TLS_MODE, lacks_tls_mode
from garbagetruck.survey.databases.interface import Database
from garbagetruck.survey.databases.opening import find_kind, normalize_scheme, open_database
from garbagetruck.survey.errors import Failure, SurveyError
lazy from garbagetruck.survey.databases.mysql.address import parse_address as parse_mysql_address
lazy from garbagetruck.survey.databases.sqlite.address import spell_absolute_address

PASSWORD_BYTES_MAX = 4_096

_TLS_MODES = ("disable", "require", "verify-ca", "verify-full")
_POSTGRES_FORM = "write postgresql://USER@HOST:PORT/DATABASE?sslmode=verify-full&sslrootcert=FILE"
_POSTGRES_PORT = 5432
_SCHEMA = re.compile(r'"((?:[^"]|"")*)"|([^\s,]+)')
_MAY_HAVE_SECRET = re.compile(
    r"://[^/@]*:.*@|(?:pass(?:word|wd)?|pwd|secret|token|_key)\s*(?:=|%3d)", re.IGNORECASE | re.DOTALL
)


def may_have_secret(dsn: str) -> bool:
    """Return False if the address may be written in the configuration itself."""
    return find_kind(dsn) is None or bool(_MAY_HAVE_SECRET.search(dsn))


def read_address(handler: str, dsn: str, *, password_file: str, has_statements: bool) -> str:
    """Return the address in the spelling that the handler uses. Raise `HandlerSettingsError` if it is invalid."""
    kind = find_kind(dsn)
    if has_statements and kind in ("mysql", "sqlite"):
        remedy = "remove the statements; with MySQL, MariaDB and SQLite, a handler can only have `references`"
        raise HandlerSettingsError(handler, "dsn", "is not that of PostgreSQL, which `statements` need", remedy)
    if kind is None and not has_statements:
        remedy = "write postgresql://USER@HOST/DATABASE, mysql://USER@HOST/DATABASE or sqlite:////ABSOLUTE/PATH"
        raise HandlerSettingsError(handler, "dsn", "is not the address of PostgreSQL, MySQL, MariaDB or SQLite", remedy)
    dsn = normalize_scheme(dsn)
    if kind == "sqlite":
        if password_file:
            raise HandlerSettingsError(handler, "password_file", "is set, but SQLite has no password", "remove it")
        with _converting_errors(handler):
            return spell_absolute_address(dsn)
    if kind == "mysql":
        with _converting_errors(handler):
            has_password = bool(parse_mysql_address(dsn, {}).password)
    else:
        has_password = _parse_postgres_address(handler, dsn, needs_user=has_statements).password is not None
    if has_password and password_file:
        problem = "is set, but the dsn has a password, too"
        raise HandlerSettingsError(handler, "password_file", problem, "remove the password from the dsn")
    return dsn


def read_password(handler: str, path: str) -> str:
    """Read a password file, without its trailing newline. Raise `HandlerSettingsError` if it is unusable."""
    try:
        password = read_secret(path)
    except FileError as error:
        raise HandlerSettingsError(handler, "password_file", error.what, error.remedy) from error
    if not 0 < len(password.encode()) <= PASSWORD_BYTES_MAX:
        problem = f"{path} is empty, or too long to hold a password"
        raise HandlerSettingsError(handler, "password_file", problem, "put only the password there")
    return password


def open_for_survey(handler: str, dsn: str, password_file: str) -> Database:
    """Connect with the password that the file has now. The caller closes the database. Raise `SurveyError`."""
    try:
        password = read_password(handler, password_file) if password_file else ""
    except HandlerSettingsError as error:
        raise SurveyError(Failure.SETTINGS, f"{error.key}: {error.problem}", error.remedy) from error
    return open_database(dsn, password)


def describe_store(dsn: str, prefix: str) -> Store:
    """Describe the database at a valid address. The user, TLS options and timeouts are left out, and can change freely.

    FORMAT: the cluster records the result.
    """
    match find_kind(dsn):
        case "sqlite":
            return Store("", dsn)
        case "mysql":
            address = parse_mysql_address(dsn, {})
            server = address.socket or format_store_address(address.host, address.port)
            return Store("", f"mysql://{server}/{address.database}")
        case _:
            return _describe_postgres(Address(dsn), prefix)


@contextmanager
def _converting_errors(handler: str) -> Iterator[None]:
    try:
        yield
    except SurveyError as error:
        raise HandlerSettingsError(handler, "dsn", error.problem, error.remedy) from None


def _parse_postgres_address(handler: str, dsn: str, *, needs_user: bool) -> Address:
    def build_error(problem: str, remedy: str = _POSTGRES_FORM) -> HandlerSettingsError:
        return HandlerSettingsError(handler, "dsn", problem, remedy)

    try:
        address = Address(dsn)
    except ValueError as error:
        raise build_error(str(error)) from None
    if address.is_malformed:
        raise build_error("is not a valid PostgreSQL address")
    if (needs_user and not address.user) or not address.database or not all(host.name for host in address.hosts):
        # The driver would take a missing part from environment variables, which can differ between nodes.
        raise build_error("is missing the user, the host or the database")
    if address.for_driver.get("sslmode") not in (None, *_TLS_MODES):
        raise build_error("has an sslmode that is unknown or falls back to plain text", CHOOSE_TLS_MODE)
    if lacks_tls_mode(address, address.hosts, {}):
        raise build_error(NO_TLS_MODE, CHOOSE_TLS_MODE)
    return address


def _describe_postgres(address: Address, prefix: str) -> Store:
    """The session's settings are included, because some of them, such as `role`, affect which rows are seen."""
    hosts = set()
    for host in address.hosts:
        name = host.name or ""
        port = host.port or _POSTGRES_PORT
        if name.startswith("/"):  # the host is the folder of a Unix socket
            hosts.add(f"{name.rstrip('/')}:{port}")
        else:
            hosts.add(format_store_address(name, port))
    given = address.at_start | address.settings
    schemas = [quoted or plain.lower() for quoted, plain in _SCHEMA.findall(given.pop("search_path", ""))]
    settings = {name: value for name, value in given.items() if not name.endswith("_timeout")}
    place = f"{','.join(sorted(hosts))}/{address.database}"
    if schemas:  # handlers that use different schemas of one database, as for tenants, count as different stores
        place += f" ({', '.join(schemas)})"
    return Store("", place, prefix, serialize_store_options(settings=settings))
