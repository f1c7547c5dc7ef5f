"""Opens a database by its address. A reader and its driver are imported only when an address needs them."""

import os
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager

from garbagetruck.survey.databases.interface import Database, Kind
from garbagetruck.survey.errors import Failure, SurveyError
lazy from garbagetruck.survey.databases.mysql.reader import open_mysql
lazy from garbagetruck.survey.databases.postgres import open_postgres
lazy from garbagetruck.survey.databases.sqlite.address import find_file, is_visible_file, spell_address
lazy from garbagetruck.survey.databases.sqlite.reader import open_sqlite

_SQLITE_ENDINGS = ("", "-wal", "-shm", "-journal")
_SCHEME = re.compile(r"([A-Za-z][A-Za-z0-9]*)(?:\+\w+)?:(.*)", re.DOTALL)
"""SQLAlchemy names its driver after a plus sign, which means nothing here."""
_KINDS: Mapping[str, Kind] = frozendict(
    postgresql="postgresql",
    postgres="postgresql",
    postgis="postgresql",
    mysql="mysql",
    mysql2="mysql",
    mariadb="mysql",
    trilogy="mysql",
    sqlite="sqlite",
    sqlite3="sqlite",
)
_PLAIN_PATH = re.compile(r"[\w./~-]*[./][\w./~-]+")
"""A path that cannot be another kind of address, with a password in it."""


def open_database(dsn: str, password: str = "") -> Database:
    """Connect to the database at this address. The caller closes it. Raise `SurveyError`."""
    match find_kind(dsn):
        case "postgresql":
            with _needing("asyncpg", extra="postgres"):
                return open_postgres(normalize_scheme(dsn), password)
        case "mysql":
            with _needing("pymysql", extra="mysql"):
                return open_mysql(normalize_scheme(dsn), password)
        case "sqlite" if os.name == "nt":
            raise SurveyError(Failure.SETTINGS, "reading SQLite needs POSIX locks", "run this in a container or in WSL")
        case "sqlite":
            return open_sqlite(normalize_scheme(dsn))
        case _:
            raise _explain_unknown_address(dsn)


def find_kind(dsn: str) -> Kind | None:
    found = _SCHEME.fullmatch(dsn)
    return _KINDS.get(found[1].lower()) if found else None


def normalize_scheme(dsn: str) -> str:
    """Return the address with a scheme that its reader knows, in place of a framework's own."""
    found = _SCHEME.fullmatch(dsn)
    if not found:
        return dsn
    scheme = found[1].lower()
    if scheme not in ("postgres", "sqlite3"):  # the latter reads three slashes in another way
        scheme = _KINDS.get(scheme, scheme)
    return f"{scheme}:{found[2]}"


def list_own_files(databases: Iterable[Database]) -> Iterator[str]:
    """Yield the real paths of the files in which SQLite keeps these databases."""
    for each in databases:
        if each.kind == "sqlite":
            yield from (os.path.realpath(find_file(each.title)) + ending for ending in _SQLITE_ENDINGS)


@contextmanager
def _needing(driver: str, *, extra: str) -> Iterator[None]:
    try:
        yield
    except ImportError as error:
        remedy = f"install it with `pip install 'garbagetruck-cluster[{extra}]'`"
        if isinstance(error, ModuleNotFoundError) and error.name == driver:
            raise SurveyError(Failure.MISSING_LIBRARY, f"this database needs the library {driver}", remedy) from error
        raise SurveyError(Failure.BROKEN_LIBRARY, f"{driver} cannot be imported: {error}", remedy) from error


def _explain_unknown_address(dsn: str) -> SurveyError:
    """Return the error for an address without a known scheme. It shows only a path, since the rest may be secret."""
    remedy = "write postgresql://USER@HOST/DATABASE, mysql://USER@HOST/DATABASE or sqlite:FILE"
    if not dsn:
        return SurveyError(Failure.SETTINGS, "the database's address is empty", remedy)
    if dsn[0] in "\"' \t\n":
        return SurveyError(Failure.SETTINGS, "the database's address begins with a quote or a space", "leave that out")
    path = dsn.removeprefix("file:")
    if _PLAIN_PATH.fullmatch(path) or is_visible_file(path):
        remedy = f"for an SQLite file, write {spell_address(path)}"
        return SurveyError(Failure.SETTINGS, f"{dsn} is a path, and not the address of a database", remedy)
    return SurveyError(Failure.SETTINGS, "the address is not that of PostgreSQL, MySQL, MariaDB or SQLite", remedy)
