"""A connection that can only read. This is the only module that knows the driver.

Outside a snapshot, each statement is a transaction of its own. It waits for a lock only briefly. All values arrive as
bytes.
"""

import ssl
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress

import pymysql
from pymysql.cursors import SSCursor

from garbagetruck.survey.databases.batches import Row
from garbagetruck.survey.databases.mysql.address import Address
from garbagetruck.survey.errors import Failure, SurveyError

CONNECT_TIMEOUT_S = 10
SILENCE_MAX_S = 600
"""How long either side waits for the other within a statement."""
IDLE_MAX_S = 86_400
"""How long the server keeps the connection while a place is listed."""
LOCK_WAIT_S = 2

UNKNOWN_WARNINGS = 0
DATABASE_DENIED = 1044
NO_SUCH_COLUMN = 1054
TABLE_DENIED = 1142
NO_SUCH_TABLE = 1146
LOCK_TIMEOUT = 1205
RIGHT_MISSING = 1227
TABLE_CHANGED = 1412
CONNECTION_LOST = 2013

_LOGIN = (Failure.PERMISSION, "check the user, and the password in the address or in MYSQL_PWD")
_GRANT = (Failure.PERMISSION, "grant the user SELECT on what it has to read")
_MIGRATION = (Failure.UNREACHABLE, "try again when the migration or the lock has ended")
_NETWORK = (Failure.UNREACHABLE, "check that the server runs at this address, and its ssl-mode and ssl-ca")
_VIEW = (Failure.REFUSED, "repair or drop the view; granting the user SHOW VIEW may do, too")
_OTHER = (Failure.REFUSED, "try again, and see the server's log if it stays so")
_EXPLANATIONS = frozendict(
    {
        DATABASE_DENIED: _GRANT,
        TABLE_DENIED: _GRANT,
        NO_SUCH_TABLE: _MIGRATION,
        NO_SUCH_COLUMN: _MIGRATION,
        TABLE_CHANGED: _MIGRATION,
        LOCK_TIMEOUT: _MIGRATION,
        CONNECTION_LOST: _NETWORK,
        1045: _LOGIN,
        1049: (Failure.NOT_FOUND, "correct the database's name in the address"),
        1143: _GRANT,  # a column is denied
        1356: _VIEW,
        1449: _VIEW,  # its definer is gone
        1698: _LOGIN,
        2003: _NETWORK,
        2006: _NETWORK,
        2026: (Failure.SETTINGS, "turn on TLS in the server; to connect without it, write ssl-mode=DISABLED"),
    }
)


class ServerError(SurveyError):
    """An error of the server or the driver, with its number."""

    def __init__(self, subject: str, code: int, message: str) -> None:
        failure, remedy = _EXPLANATIONS.get(code, _OTHER)
        super().__init__(failure, f"{subject} cannot be read: {message}", remedy)
        self.code = code
        self.message = message


class Connection:
    """One session on the server. Its methods raise `ServerError`."""

    def __init__(self, address: Address) -> None:
        self.title = address.title
        self._is_streaming = False
        self._driver = pymysql.Connection(
            host=address.host,
            port=address.port,
            unix_socket=address.socket or None,
            user=address.user or None,
            password=address.password,
            ssl=_make_tls_context(address),
            ssl_disabled=address.tls_mode == "DISABLED",
            charset="utf8mb4",
            use_unicode=False,
            conv={},
            autocommit=None,
            connect_timeout=CONNECT_TIMEOUT_S,
            read_timeout=SILENCE_MAX_S,
            write_timeout=SILENCE_MAX_S,
            program_name="garbagetruck",
            defer_connect=True,
        )

    @property
    def is_mariadb(self) -> bool:
        return b"MariaDB" in self.fetch("SELECT VERSION()")[0][0]

    def open(self) -> None:
        with self._converting_errors():
            self._driver.connect()
        self.fetch("SET SESSION TRANSACTION ISOLATION LEVEL READ COMMITTED, READ ONLY")
        # The server's default of `sql_select_limit` could cut results short without a word.
        self.fetch(
            f"""SET SESSION autocommit = 1, sql_select_limit = {2**64 - 1}, sql_big_selects = 1,
            lock_wait_timeout = {LOCK_WAIT_S}, innodb_lock_wait_timeout = {LOCK_WAIT_S},
            net_write_timeout = {SILENCE_MAX_S}, wait_timeout = {IDLE_MAX_S}"""
        )

    def fetch(self, statement: str) -> list[Row]:
        """Return the rows of a statement whose result is small."""
        return self.fetch_with_names(statement)[1]

    def fetch_with_names(self, statement: str) -> tuple[list[str], list[Row]]:
        """Return the names of a small result's columns, and its rows."""
        assert not self._is_streaming, "the driver would drop the rest of the stream"
        with self._converting_errors(), self._driver.cursor() as cursor:
            cursor.execute(statement)  # without arguments, a percent sign is only text
            return [each[0] for each in cursor.description or ()], list(cursor.fetchall())

    def stream(self, statement: str) -> Generator[Row]:
        """Yield the rows of a statement as they arrive. No other statement can run meanwhile."""
        assert not self._is_streaming, "the driver would drop the rest of the stream"
        self._is_streaming = True
        try:
            with self._converting_errors(), self._driver.cursor(SSCursor) as cursor:
                try:
                    cursor.execute(statement)
                    yield from cursor.fetchall_unbuffered()
                finally:
                    self._forget_lost_rows(cursor)
        finally:
            self._is_streaming = False

    def list_warnings(self) -> dict[int, str]:
        """Return the last statement's warnings by their numbers. The server keeps only the first few."""
        shown = self.fetch("SHOW WARNINGS")
        warnings = {int(code): text.decode(errors="replace") for _, code, text in shown}
        if int(self.fetch("SHOW COUNT(*) WARNINGS")[0][0]) > len(shown):
            warnings[UNKNOWN_WARNINGS] = "it has more warnings than the server shows"
        return warnings

    def close(self) -> None:
        with suppress(pymysql.Error):
            self._driver.close()

    def _forget_lost_rows(self, cursor: SSCursor) -> None:
        """Keep the driver from reading a stream to its end on a closed socket, which would hide the real error."""
        result = vars(cursor)["_result"]
        if result and not self._driver.open:
            result.unbuffered_active = False

    @contextmanager
    def _converting_errors(self) -> Iterator[None]:
        try:
            yield
        except pymysql.Error as error:
            match error.args:
                case (0, ""):
                    raise ServerError(self.title, CONNECTION_LOST, "the connection is closed") from error
                case (int(code), str(message)):
                    raise ServerError(self.title, code, message) from error
                case _:
                    raise ServerError(self.title, 0, str(error)) from error
        except RuntimeError as error:  # a way to log in needs a library that is missing
            raise ServerError(self.title, 0, str(error)) from error


def quote(name: str) -> str:
    return "`" + name.replace("`", "``") + "`"


def _make_tls_context(address: Address) -> ssl.SSLContext | None:
    """Return None if TLS is optional or off. With a context, the driver refuses a server without TLS."""
    if address.tls_mode in ("DISABLED", "PREFERRED"):
        return None
    try:
        context = ssl.create_default_context(cafile=address.authority_file or None)
        if address.certificate_file:
            context.load_cert_chain(address.certificate_file, address.key_file or None, password="")
    except OSError as error:
        problem = f"a file of ssl-ca, ssl-cert or ssl-key in {address.title} cannot be read: {error.strerror}"
        raise SurveyError(Failure.SETTINGS, problem, "name PEM files that need no password") from error
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # the certificates that MySQL makes for itself would fail
    context.check_hostname = address.tls_mode == "VERIFY_IDENTITY"
    if address.tls_mode == "REQUIRED" and not address.authority_file:
        context.verify_mode = ssl.CERT_NONE
    return context
