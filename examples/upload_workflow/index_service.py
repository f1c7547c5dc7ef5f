"""Keeps a row for each picture in SQLite, and deletes a row when the cluster's `http` handler asks.

It holds no leases. The cluster's `DELETE` may come twice, or hours late from a deposed leader, so:

- only a caller with the secret may delete;
- each row stores the fencing token of its writer's lease, and only a higher token deletes it;
- a repeated idempotency key gets the first answer.

Settings: PORT, DATABASE (its file) and SECRET_FILE.
"""

import hmac
import os
import sqlite3
from contextlib import closing
from pathlib import Path

from aiohttp import web

BUSY_TIMEOUT_S = 5.0

SCHEMA = """
PRAGMA journal_mode = WAL;
CREATE TABLE IF NOT EXISTS rows (name TEXT PRIMARY KEY, image TEXT NOT NULL, fencing_token INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS deletions (idempotency_key TEXT PRIMARY KEY);
"""


class IndexService:
    """HTTP in front of one table. Its transactions are short enough to run on the loop."""

    def __init__(self, database: sqlite3.Connection, secret: str) -> None:
        self._database = database
        self._secret = secret

    def application(self) -> web.Application:
        application = web.Application()
        application.router.add_put("/rows/{picture}", self.write)
        application.router.add_delete("/cleanups/rows/{picture}", self.delete)
        return application

    async def write(self, request: web.Request) -> web.Response:
        """Write a row, unless it was written with a higher token."""
        name, content = f"rows/{request.match_info['picture']}", await request.json()
        with self._database:
            written = self._database.execute(
                "INSERT INTO rows VALUES (:name, :image, :fencing_token) ON CONFLICT (name) DO UPDATE"
                " SET image = excluded.image, fencing_token = excluded.fencing_token"
                " WHERE rows.fencing_token <= excluded.fencing_token",
                {"name": name, "image": content["image"], "fencing_token": content["fencing_token"]},
            )
        return web.Response(status=204 if written.rowcount else 412)

    async def delete(self, request: web.Request) -> web.Response:
        """Delete a row for the cluster."""
        if not hmac.compare_digest(request.headers.get("Authorization", "").encode(), self._secret.encode()):
            return web.Response(status=401, text="only the cluster may ask for this")
        try:
            key = request.headers["Idempotency-Key"]
            token = int(request.headers["GarbageTruck-Fencing-Token"])
        except KeyError, ValueError:
            return web.Response(status=400, text="an idempotency key and a fencing token are needed")
        return self._delete(f"rows/{request.match_info['picture']}", key, token)

    def _delete(self, name: str, key: str, token: int) -> web.Response:
        with self._database as database:
            if database.execute("SELECT 1 FROM deletions WHERE idempotency_key = ?", (key,)).fetchone():
                return web.Response(status=204)  # as the first time
            deleted = database.execute("DELETE FROM rows WHERE name = ? AND fencing_token < ?", (name, token)).rowcount
            if deleted:
                database.execute("INSERT INTO deletions VALUES (?)", (key,))
                return web.Response(status=204)
            if database.execute("SELECT 1 FROM rows WHERE name = ?", (name,)).fetchone():
                return web.Response(status=412, text=f"{name} was written with a token of {token} or higher")
        return web.Response(status=404)


def open_database(path: Path) -> sqlite3.Connection:
    """Open the index, and create it if it is missing. The caller closes it."""
    database = sqlite3.connect(path, timeout=BUSY_TIMEOUT_S)
    database.executescript(SCHEMA)
    return database


if __name__ == "__main__":
    with closing(open_database(Path(os.environ["DATABASE"]))) as index:
        service = IndexService(index, Path(os.environ["SECRET_FILE"]).read_text(encoding="utf-8").strip())
        web.run_app(service.application(), host="127.0.0.1", port=int(os.environ["PORT"]))
