"""The settings of the PostgreSQL backend: address, credentials and timeouts.

The settings are validated on construction, and no `repr` contains a password. This module does not import the driver,
which is an optional dependency.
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
    """How to connect to the PostgreSQL storage. Invalid settings raise a ValueError that contains no secret."""

    dsn: str = field(repr=False)
    """A libpq URI: `postgresql://USER@HOST:PORT,HOST:PORT/DATABASE?sslmode=verify-full&sslrootcert=FILE`."""
    password_file: Path | None = None
    """A file that contains only the password. It is read for each new connection, so the password can be rotated."""
    schema: str = "garbagetruck"
    application_name: str = "garbagetruck"
    migrate: bool = True
    """Whether to migrate an outdated schema automatically. This requires the role that owns the schema."""
    connections_max: int = 4
    connect_timeout_ms: int = 5_000
    """The total timeout for connecting, which covers TCP, TLS and login across all hosts."""
    lock_timeout_ms: int = 5_000
    """How long a statement waits for a lock that another writer holds."""
    statement_timeout_ms: int = 20_000
    """The server cancels a statement after this long.

    The limit must allow for the slowest statement, which writes `GROUP_BYTES` of snapshot data.
    """
    idle_in_transaction_timeout_ms: int = 20_000
    """The server ends a stalled client's transaction after this long, which frees its locks."""
    answer_timeout_ms: int = 25_000
    """The client-side timeout for the server's response to one statement."""

    def __post_init__(self) -> None:
        if self.password is not None and self.password_file is not None:  # `self.password` also validates the URI
            raise ValueError("give the password in a file or in the address, not in both")
        if _IDENTIFIER.fullmatch(self.schema) is None:
            raise ValueError(f"{self.schema!r} is not a valid schema name: use up to 63 of a-z, 0-9 and _")
        if not 1 <= self.connections_max <= CONNECTIONS_MAX:
            raise ValueError(f"{self.connections_max} connections are out of bounds; use 1 to {CONNECTIONS_MAX}")
        if not 0 < self.lock_timeout_ms <= self.statement_timeout_ms < self.answer_timeout_ms:
            raise ValueError("the timeouts must satisfy 0 < lock timeout <= statement timeout < answer timeout")
        if self.connect_timeout_ms <= 0 or self.idle_in_transaction_timeout_ms <= 0:
            raise ValueError("a timeout must be positive")

    @property
    def password(self) -> str | None:
        """The password in `dsn`, or None if it has none."""
        return Address(self.dsn).password

    @property
    def described(self) -> str:
        """The address for display, without secrets."""
        return Address(self.dsn).described

    def read_password(self) -> str | None:
        """Read the password from `password_file`, without the line ending. Raises `FileError`.

        Returns None if no file is configured.
        """
        return None if self.password_file is None else read_secret(self.password_file)
