"""Small jobs whose rows go in batches: the uploads of a test's database, with their parts."""

from contextlib import asynccontextmanager

from garbagetruck.cluster.api import translate
from garbagetruck.cluster.machine.records import EventType, ResourceState
from tests.integration.cleanup.one_handler import cluster_with
from tests.support.waiting import eventually

OBSERVE = "SELECT fencing_token FROM uploads WHERE id = :id"
LOCK = {"sql": "SELECT id FROM uploads WHERE id = :id FOR UPDATE"}
TEN_PARTS = (
    "DELETE FROM parts WHERE upload = :id"
    " AND number IN (SELECT number FROM parts WHERE upload = :id ORDER BY number LIMIT 10)"
)
BATCHED = {"sql": TEN_PARTS, "rows_max": 10, "batches_max": 500}
PARENT = {"sql": "DELETE FROM uploads WHERE id = :id"}


def statement(*steps, **options):
    return {
        "parameters": {"id": "integer"},
        "observe": OBSERVE,
        "steps": list(steps or (LOCK, BATCHED, PARENT)),
    } | options


def dsn_of(database, port=None):
    return f"{database.dsn(port)}&search_path={database.schema}"


async def fill(database, parts, upload=42, token=1):
    await database.write(upload, token)
    await database.execute(f"INSERT INTO parts SELECT {upload}, generate_series(1, {parts})")


async def parts_left(database, upload=42):
    return len(await database.execute(f"SELECT FROM parts WHERE upload = {upload}"))


class Job:
    """The resource `r`, whose cleanup deletes upload 42."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.ledger = cluster.ledger
        self.driver = cluster.ledger.driver
        self._lease_id, _ = cluster.lease("r", id="42")

    def release(self):
        self.cluster.release(self._lease_id)

    @property
    def progress(self):
        return translate.describe_progress(self.driver.resource(), self.driver.machine)

    async def until(self, state):
        await eventually(lambda: self.cluster.state_of("r") is state)

    async def done(self):
        """Wait for the end, and return what its event says."""
        await eventually(lambda: self.cluster.state_of("r") in (ResourceState.CLEANED, ResourceState.DEAD_LETTER))
        assert self.cluster.state_of("r") is ResourceState.CLEANED, self.progress
        event = self.driver.events(EventType.CLEANUP_DONE)[-1]
        return f"{event.outcome}: {event.detail}"


@asynccontextmanager
async def leased_job(database, written=None, *, port=None, limits=None):
    async with cluster_with(
        "sql",
        limits,
        dsn=dsn_of(database, port),
        password_file=str(database.server.password_file),
        statements={"job": written or statement()},
        lock_timeout="10s",
    ) as cluster:
        yield Job(cluster)


@asynccontextmanager
async def stopped_at(database, job, part):
    """Release the job. Within the block, its cleanup waits in the batch that has this part."""
    async with database.application() as application, application.transaction():
        await application.execute(f"SELECT FROM parts WHERE upload = 42 AND number = {part} FOR SHARE")
        job.release()
        await eventually(database.has_waiter)
        yield
