"""The settings of the PostgreSQL backend: address, credentials and timeouts.

They are checked once, and no `repr` contains a password. This module does not import the driver, which is an extra.
"""

import re
from dataclasses import dataclass, field
from pathlib import Path

from garbagetruck.base.reading import read_secret
from garbagetruck.storage.postgres.address import Address

CONNECTIONS_MAX = 100

_IDENTIFIER = re.compile(r"[a-z_][a-z0-9_]{0,62}", re.ASCII)


@dataclass(frozen=True, slots=True, kw_only=True)
class PostgresSettings:
    """Durations are milliseconds. Raises ValueError, which contains no secret, when the settings conflict."""

    dsn: str = field(repr=False)
    """As libpq's: `postgresql://USER@HOST:PORT,HOST:PORT/DATABASE?sslmode=verify-full&sslrootcert=FILE`."""
    password_file: Path | None = None
    """Holds the password and nothing else; read for every new connection, so that it may change meanwhile."""
    schema: str = "garbagetruck"
    application_name: str = "garbagetruck"
    migrate: bool = True
    """Whether to bring an older schema up to date, which needs the role that owns it."""
    connections_max: int = 4
    connect_timeout_ms: int = 5_000
    """For TCP, TLS and log-in together, over all hosts."""
    lock_timeout_ms: int = 5_000
    """How long a statement waits for another writer."""
    statement_timeout_ms: int = 20_000
    """The server cancels a statement after this long. The slowest statement writes `GROUP_BYTES` of chunks."""
    idle_in_transaction_timeout_ms: int = 20_000
    """The server ends a stalled client's transaction after this long, which frees its locks."""
    answer_timeout_ms: int = 25_000
    """The client gives up on an unanswered statement after this long."""

    def __post_init__(self) -> None:
        if self.password is not None and self.password_file is not None:  # which reads the address
            raise ValueError("give the password in a file or in the address, not in both")
        if _IDENTIFIER.fullmatch(self.schema) is None:
            raise ValueError(f"{self.schema!r} is no name for a schema: use up to 63 of a-z, 0-9 and _")
        if not 1 <= self.connections_max <= CONNECTIONS_MAX:
            raise ValueError(f"{self.connections_max} connections are out of bounds; use 1 to {CONNECTIONS_MAX}")
        if not 0 < self.lock_timeout_ms <= self.statement_timeout_ms < self.answer_timeout_ms:
            raise ValueError("the timeouts must satisfy 0 < lock <= statement < answer")
        if self.connect_timeout_ms <= 0 or self.idle_in_transaction_timeout_ms <= 0:
            raise ValueError("a timeout must be positive")

    @property
    def password(self) -> str | None:
        """The one in the address, if there is one."""
        return Address(self.dsn).password

    @property
    def described(self) -> str:
        """The address for people, without secrets."""
        return Address(self.dsn).described

    def read_password(self) -> str | None:
        """From the file, without its line's end; None without a file. Raises `FileError`."""
        return None if self.password_file is None else read_secret(self.password_file)
