"""One calling process that protects its files with rows of PostgreSQL, as a program without GarbageTruck would.

Each statement is a commit of its own. A block needs two. An upload needs four, where GarbageTruck has five calls,
because one row stands for the ticket and for both leases. The work on files is the same as that of our client.
"""

import asyncio
import secrets
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from pathlib import Path

import asyncpg
import uvloop

from garbagetruck.cli.bench.blocks.caller import CONTENT, follow_schedules
from garbagetruck.cli.bench.lifecycle import GRACE_S
from garbagetruck.cli.bench.postgres import INSERT
from garbagetruck.client.durability import make_durable

GRACE = timedelta(seconds=GRACE_S)
LEASE = timedelta(seconds=10) + GRACE
TICKET = timedelta(days=7) + GRACE
EXPIRE = "UPDATE leases SET expires_at = now() + $2 WHERE path = $1"
USE = "UPDATE leases SET holder = 'receiver', expires_at = greatest(expires_at, now() + $2) WHERE path = $1"


@dataclass(frozen=True, slots=True)
class Table:
    """A synchronous connection. Its event loop runs in the calling thread, so no call is handed to another thread."""

    loop: asyncio.AbstractEventLoop
    connection: asyncpg.Connection
    root: Path

    def change_row(self, statement: str, *values: object) -> None:
        status = self.loop.run_until_complete(self.connection.execute(statement, *values))
        if not status.endswith(" 1"):
            raise LookupError(f"the row of {values[0]} is gone")

    def create_file(self) -> Path:
        path = self.root / secrets.token_hex(16)
        self.change_row(INSERT, path.name, "sender", LEASE)
        path.touch(0o600, exist_ok=False)
        path.write_bytes(CONTENT)
        return path


def run_block(table: Table) -> Path:
    path = table.create_file()
    table.change_row(EXPIRE, path.name, GRACE)
    return path


def run_upload(table: Table) -> Path:
    path = table.create_file()
    make_durable(path)
    table.change_row(EXPIRE, path.name, TICKET)
    table.change_row(USE, path.name, LEASE)
    path.read_bytes()
    table.change_row(EXPIRE, path.name, GRACE)
    return path


def main(scenario: str, root: str, dsn: str, password_file: str) -> None:
    loop = uvloop.new_event_loop()
    password = Path(password_file).read_text(encoding="ascii")
    # As for the reaper: a new table has no statistics, so the planner might choose a sequential scan.
    connecting = asyncpg.connect(dsn, password=password, server_settings={"enable_seqscan": "off"})
    table = Table(loop, loop.run_until_complete(connecting), Path(root))
    operation = partial(run_upload if scenario == "upload" else run_block, table)
    follow_schedules(operation, table.connection.get_settings().server_version.split()[0])
