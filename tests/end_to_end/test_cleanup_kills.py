"""`kill -9` of a real node at each point of a cleanup: it ends after the restart, once it is due again, and takes
nothing else (I4, I1).

The node kills itself at the point, so that the point is hit.
"""

import asyncio
import re
import shutil
import sys
import tempfile
import textwrap
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import asyncpg
import pytest

import garbagetruck
from garbagetruck.client import ResourceState
from garbagetruck.storage.embedded.server import EmbeddedPostgres
from tests import programs
from tests.cluster_fixtures.local import lay_out_one_node, ready_node
from tests.integration.cleanup.s3_server import ACCESS_KEY_ID, SECRET_ACCESS_KEY, SeaweedServer
from tests.integration.cleanup.stores import Bucket, bucket_of

PATIENCE_S = 60.0
LEASED_S = 600.0

DOOMED_NODE = textwrap.dedent(
    """
    import os, signal, sys
    from garbagetruck.cluster.cleanup.attempt import Attempt
    from garbagetruck.cluster.cleanup.pipeline import Pipeline
    from garbagetruck.cluster.handlers.file import removal
    from garbagetruck.cluster.handlers.s3.store import Store
    from garbagetruck.cluster.handlers.sql.connections import Prepared
    from garbagetruck.cluster.node.__main__ import main

    point = sys.argv.pop(1)
    rename, change, report = removal.rename_no_replace, Prepared.execute_step, Pipeline._report
    delete = Store.delete

    def die():
        os.kill(os.getpid(), signal.SIGKILL)

    async def die_before(self, *_arguments):
        die()

    def rename_and_die(*arguments):
        rename(*arguments)
        die()

    async def change_and_die(self, values):
        await change(self, values)
        die()

    async def delete_and_die(self, bucket, found):
        await delete(self, bucket, found)
        die()

    async def report_and_die(self, *arguments):
        await report(self, *arguments)
        die()

    if point == "after the claim":
        Pipeline._clean = die_before
    elif point == "in the handler":
        removal.rename_no_replace, Prepared.execute_step = rename_and_die, change_and_die
        Store.delete = delete_and_die
    elif point == "after the handler":
        Pipeline._report = die_before
    elif point == "after the record":
        Pipeline._report = report_and_die
    elif point == "before the second step":
        run = Attempt.needs_observing
        Attempt.needs_observing = lambda self: die() if self._resource.steps.done else run(self)
    sys.exit(main())
    """
)
CASES = (
    ("file", "after the claim"),
    ("file", "in the handler"),
    ("file", "after the record"),
    ("orders", "in the handler"),
    ("blobs", "in the handler"),
)
FILE_HANDLER = '[handlers.file]\nattempt_timeout = "1s"\n'
HANDLERS = """
[handlers.orders]
kind = "sql"
attempt_timeout = "1s"
dsn = { file = "DSN" }
password_file = "PASSWORD"

[handlers.orders.statements.upload]
parameters = { id = "integer" }
steps = [{ sql = "DELETE FROM uploads WHERE id = :id AND fencing_token < :fencing_token" }]

[handlers.blobs]
kind = "s3"
attempt_timeout = "5s"
endpoint_url = "ENDPOINT"
fence = "version"
buckets = { BUCKET = ["*"] }
credentials = { access_key_id = "KEY_ID", secret_access_key = { file = "SECRET" } }
"""
PARAMETERS = {"file": "path", "orders": "id", "blobs": "key"}


@pytest.fixture(scope="module")
def server() -> Iterator[EmbeddedPostgres]:
    folder = Path(tempfile.mkdtemp(prefix="garbagetruck-postgres-"))
    folder.chmod(0o711)
    made = EmbeddedPostgres(folder / "server", programs.postgres(), durable=False)
    try:
        made.start()
        yield made
    finally:
        made.stop()
        shutil.rmtree(folder)


@pytest.fixture(scope="module")
def s3_server() -> Iterator[SeaweedServer]:
    folder = Path(tempfile.mkdtemp(prefix="garbagetruck-s3-"))
    try:
        with SeaweedServer(folder / "s3") as made:
            yield made
    finally:
        shutil.rmtree(folder)


@dataclass
class Rig:
    """A planned cluster of one node, the folder of its files, the database, and the bucket."""

    config: Path
    api: str
    files: Path
    connection: asyncpg.Connection | None
    bucket: Bucket | None

    async def write(self, handler: str, number: int, token: int) -> None:
        match handler:
            case "file":
                (self.files / str(number)).write_text("an image")
            case "orders":
                await self.connection.execute("INSERT INTO uploads VALUES ($1, $2)", number, token)
            case _:
                await self.bucket.write(str(number))

    async def left(self, handler: str) -> set[str]:
        """Everything that is there, whatever an attempt may have left behind included."""
        if handler == "file":
            return {path.name for path in self.files.iterdir() if "fence" not in path.name}
        if handler == "blobs":
            return {key for key, _ in await self.bucket.versions()}
        return {str(row["id"]) for row in await self.connection.fetch("SELECT id FROM uploads")}


@pytest.fixture
async def stores(tmp_path, server, s3_server):
    """The configuration of the SQL and S3 handlers, a connection to the table, and the bucket."""
    connection = await asyncpg.connect(server.dsn, password=server.password_file.read_text(encoding="utf-8"))
    await connection.execute("DROP TABLE IF EXISTS uploads")
    await connection.execute("CREATE TABLE uploads (id bigint PRIMARY KEY, fencing_token bigint NOT NULL)")
    (tmp_path / "dsn").write_text(server.dsn)
    (tmp_path / "secret").write_text(SECRET_ACCESS_KEY)
    async with bucket_of(s3_server, versioned=True) as bucket:
        filled = {
            "DSN": tmp_path / "dsn",
            "PASSWORD": server.password_file,
            "ENDPOINT": s3_server.url,
            "BUCKET": bucket.name,
            "KEY_ID": ACCESS_KEY_ID,
            "SECRET": tmp_path / "secret",
        }
        handlers = re.sub(r"\b[A-Z_]{3,}\b", lambda found: str(filled.get(found[0], found[0])), HANDLERS)
        yield handlers, connection, bucket
    await connection.close()


@pytest.fixture
def rig(tmp_path, handler, request):
    handlers, connection, bucket = (
        (FILE_HANDLER, None, None) if handler == "file" else request.getfixturevalue("stores")
    )
    (tmp_path / "handlers.toml").write_text(handlers)
    node = lay_out_one_node(tmp_path / "cluster", tmp_path / "handlers.toml")
    return Rig(node.config, node.api, tmp_path / "cluster" / "files", connection, bucket)


def process(rig, arguments):
    return ready_node([sys.executable, *arguments, "--config", rig.config], rig.config.with_suffix(".log"))


@asynccontextmanager
async def talking_to(rig: Rig) -> AsyncIterator[garbagetruck.Truck]:
    async with garbagetruck.connect(rig.api, timeout=PATIENCE_S) as truck:
        yield truck


@pytest.mark.long
@pytest.mark.parametrize(("handler", "point"), CASES)
async def test_i4_cleanup_finishes_after_node_kill(rig: Rig, handler: str, point: str) -> None:
    parameter = PARAMETERS[handler]
    with process(rig, ["-c", DOOMED_NODE, point, "--bootstrap"]) as doomed:
        async with talking_to(rig) as truck:
            for number in (43, 42):  # the node may die at any time after the release
                cleanup = garbagetruck.Cleanup(handler, **{parameter: str(number)})
                lease = await truck.acquire(f"uploads/{number}", holder="tests", ttl=LEASED_S, cleanup=cleanup)
                await rig.write(handler, number, lease.fencing_token)
                if number == 42:
                    await truck.release(lease.id)
        assert await asyncio.to_thread(doomed.wait, PATIENCE_S) == -9, "it killed itself at the point"
    if point == "after the claim":
        assert await rig.left(handler) == {"42", "43"}
    with process(rig, ["-m", "garbagetruck.cluster.node"]):
        async with talking_to(rig) as truck:
            await wait_for_upload(truck, lambda each: each.state is ResourceState.CLEANED)
    assert await rig.left(handler) == {"43"}, "what is leased stays, and nothing is left over"


async def upload(rig, truck, number):
    """Lease and write an object and the row that names it."""
    both = [garbagetruck.Cleanup("blobs", key=str(number)), garbagetruck.Cleanup("orders", id=str(number))]
    lease = await truck.acquire(f"uploads/{number}", holder="tests", ttl=LEASED_S, cleanup=both)
    for handler in ("blobs", "orders"):
        await rig.write(handler, number, lease.fencing_token)
    return lease


async def wait_for_upload(truck, holds):
    async with asyncio.timeout(PATIENCE_S):
        while not holds(await truck.resources.get("uploads/42")):  # noqa: ASYNC110
            await asyncio.sleep(0.1)


@pytest.mark.long
@pytest.mark.parametrize("handler", ["blobs"])
@pytest.mark.parametrize("point", ["after the handler", "before the second step"])
async def test_kill_between_steps_still_cleans_both(rig, point):
    with process(rig, ["-c", DOOMED_NODE, point, "--bootstrap"]) as doomed:
        async with talking_to(rig) as truck:
            await upload(rig, truck, 43)
            await truck.release((await upload(rig, truck, 42)).id)
        assert await asyncio.to_thread(doomed.wait, PATIENCE_S) == -9, "it killed itself at the point"
    assert (await rig.left("blobs"), await rig.left("orders")) == ({"43"}, {"42", "43"})
    with process(rig, ["-m", "garbagetruck.cluster.node"]):
        async with talking_to(rig) as truck:
            await wait_for_upload(truck, lambda each: each.state is ResourceState.CLEANED)
    assert await rig.left("blobs") == await rig.left("orders") == {"43"}


@pytest.mark.long
@pytest.mark.parametrize("handler", ["blobs"])
async def test_row_stays_while_object_is_held(rig):
    store, bucket = rig.bucket.client, rig.bucket.name
    await store.put_object_lock_configuration(Bucket=bucket, ObjectLockConfiguration={"ObjectLockEnabled": "Enabled"})
    await store.put_object(Bucket=bucket, Key="42", Body=b"evidence", ObjectLockLegalHoldStatus="ON")
    with process(rig, ["-m", "garbagetruck.cluster.node", "--bootstrap"]):
        async with talking_to(rig) as truck:
            await truck.release((await upload(rig, truck, 42)).id)
            await wait_for_upload(truck, lambda each: each.outcome == "not_yet")
    assert await rig.left("blobs") == await rig.left("orders") == {"42"}
