"""A job that keeps on success, and fails, loses only what it has made: a real node, with real stores and workers."""

import asyncio
import subprocess
from contextlib import asynccontextmanager, suppress

import pytest

import garbagetruck
from garbagetruck.client.errors import InvalidArgument, ResourceNotFound, TargetOverlaps, Unavailable
from garbagetruck.testing import Cluster
from tests.cluster_fixtures.command_line import GARBAGETRUCK
from tests.integration.cleanup.stores import CREDENTIALS
from tests.unit.cli.running import as_printed

DELETE = "DELETE FROM {schema}.uploads WHERE id = :id"
OBSERVE = "SELECT xmin FROM {schema}.uploads WHERE id = :id"


class JobFailed(Exception):
    pass


@pytest.fixture(scope="module")
def node():
    reused = Cluster(stays=True)
    yield reused
    reused.close()


@pytest.fixture
def cluster(node):
    with node:
        yield node


@pytest.fixture
def root(cluster, tmp_path):
    cluster.handle("disk", kind="file", roots=[tmp_path], directories=True, trash="0s")
    return tmp_path


@pytest.fixture
async def truck(cluster):
    async with garbagetruck.connect(cluster.endpoints, timeout=30) as connected:
        yield connected


@pytest.fixture
def failing_job(cluster, truck):
    @asynccontextmanager
    async def run(cleanup, name="invoices/1", **options):
        async with truck.session(ttl="30s") as session:
            with suppress(JobFailed):
                async with session.lease(name, cleanup=cleanup, keep_resource=True, **options) as lease:
                    yield lease
                    raise JobFailed
        await cluster.advance_async("1h")

    return run


@asynccontextmanager
async def working(truck, handler, delete, **options):
    ready = asyncio.Event()
    loop = asyncio.get_running_loop()
    work = truck.work(handler, delete, on_ready=lambda: loop.call_soon_threadsafe(ready.set), **options)
    task = asyncio.create_task(work)
    await ready.wait()
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


async def test_i21_failed_job_loses_only_the_file_that_it_made(root, failing_job):
    (root / "1.pdf").write_text("old")
    async with failing_job(["disk:path=1.json", "disk:path=1.pdf"]) as lease:
        assert lease.kept
        (root / "1.json").write_text("half")
    assert [each.name for each in root.glob("1.*")] == ["1.pdf"]


async def test_i21_failed_job_spares_a_folder_that_was_there(root, failing_job):
    (root / "2026").mkdir()
    (root / "2026/old.pdf").write_text("old")
    async with failing_job("disk:path=2026"):
        (root / "2026/new.pdf").write_text("half")
    assert (root / "2026/old.pdf").read_text() == "old"


async def test_i21_old_folder_is_kept_although_a_file_in_it_is_leased(root, cluster, truck, failing_job):
    """That lease may end just before the job's acquire, which is then granted."""
    (root / "2026").mkdir()
    await truck.acquire("draft", ttl="1m", cleanup="disk:path=2026/draft.pdf")
    with pytest.raises(TargetOverlaps):
        async with failing_job("disk:path=2026"):
            pass
    await cluster.advance_async("1h")
    await truck.acquire("plain", ttl="1m", cleanup="disk:path=2026")
    await cluster.advance_async("1h")
    assert (root / "2026").exists()


async def test_i21_failed_job_spares_a_file_in_a_kept_folder(root, truck, failing_job):
    folder = await truck.acquire("2026", ttl="1h", cleanup="disk:path=2026")
    (root / "2026").mkdir()
    (root / "2026/1.pdf").write_text("old")
    await truck.release(folder, keep_resource=True)
    async with failing_job("disk:path=2026/1.pdf"):
        pass
    assert (root / "2026/1.pdf").exists()


async def test_i21_killed_jobs_that_began_together_spare_the_old_files(root, cluster, truck):
    async with truck.session(ttl="30s") as session:
        for name in "ac":
            (root / name).write_text("old")
        blocks = [session.lease(name, cleanup=f"disk:path={name}", keep_resource=True) for name in "abc"]
        await asyncio.gather(*(each.__aenter__() for each in blocks))  # These travel as one batch.
        (root / "b").write_text("half")
        cluster.crash()
        await cluster.advance_async("1h")
    assert sorted(each.name for each in root.glob("?")) == ["a", "c"]


@pytest.mark.parametrize("path", ["link", "link/old.pdf", "folder"])
async def test_i21_job_is_granted_and_spares_what_its_handler_would_not_delete(cluster, tmp_path, failing_job, path):
    cluster.handle("flat", kind="file", roots=[tmp_path], trash="0s")
    (tmp_path / "folder").mkdir()
    (tmp_path / "folder/old.pdf").write_text("old")
    (tmp_path / "link").symlink_to("folder")
    async with failing_job(f"flat:path={path}") as lease:
        assert lease.kept
    assert (tmp_path / "link/old.pdf").read_text() == "old"


async def test_retry_does_not_keep_what_a_killed_attempt_has_left(root, cluster, truck, failing_job):
    async with truck.session(ttl="30s") as session:
        await session.lease("invoices/1", cleanup="disk:path=1.pdf", keep_resource=True).__aenter__()
        (root / "1.pdf").write_text("half")
        cluster.crash()
    async with failing_job("disk:path=1.pdf") as lease:
        assert not lease.kept
    assert not (root / "1.pdf").exists()


async def test_unkeep_lets_a_failed_job_delete_the_old_file(root, failing_job):
    (root / "1.pdf").write_text("old")
    async with failing_job("disk:path=1.pdf"):
        pass
    assert (root / "1.pdf").exists()
    async with failing_job("disk:path=1.pdf", unkeep=True):
        pass
    assert not (root / "1.pdf").exists()


async def test_old_file_does_not_make_its_name_an_existing_one(root, failing_job):
    (root / "1.pdf").write_text("old")
    with pytest.raises(ResourceNotFound):
        await failing_job("disk:path=1.pdf", existing=True).__aenter__()


async def test_i21_job_is_refused_an_old_file_while_no_keep_is_remembered(root, cluster, failing_job):
    (root / "1.pdf").write_text("old")
    await as_printed(f"garbagetruck namespace limits --keeps-mib-max 0 --yes --endpoints {cluster.endpoints}")
    with pytest.raises(InvalidArgument, match="--keeps-mib-max"):
        await failing_job("disk:path=1.pdf").__aenter__()


def test_i21_failed_command_spares_the_old_file(root, cluster):
    (root / "1.pdf").write_text("old")
    line = "lease exec invoices/1 --ttl 30s --cleanup disk:path=1.pdf --cleanup disk:path=1.json --keep-resource --"
    ran = subprocess.run([*GARBAGETRUCK, *line.split(), "sh", "-c", "touch 1.json; exit 3"], cwd=root, check=False)
    assert ran.returncode == 3
    cluster.advance("1h")
    assert [each.name for each in root.glob("1.*")] == ["1.pdf"]


async def test_i21_test_cluster_spares_an_old_file_without_any_set_up(cluster, failing_job):
    (cluster.root / "1.pdf").write_text("old")
    async with failing_job(["file:path=1.pdf", "file:path=1.json", "rows:id=1"]):
        (cluster.root / "1.json").write_text("half")
    assert [each.handler for each in cluster.cleanups] == ["file", "rows"]
    assert [each.name for each in cluster.root.glob("1.*")] == ["1.pdf"]


@pytest.fixture
def blobs(cluster, plain, tmp_path):
    for name, value in CREDENTIALS.items():
        (tmp_path / name).write_text(value)
    credentials = {name: {"file": str(tmp_path / name)} for name in CREDENTIALS}
    access = {"endpoint_url": plain.url, "credentials": credentials}
    cluster.handle("blobs", kind="s3", buckets={plain.name: ["*"]}, fence="none", **access)


@pytest.mark.long
@pytest.mark.usefixtures("blobs")
async def test_job_that_wrote_no_object_can_be_retried_at_once(cluster, truck):
    await truck.release(await truck.acquire("new", ttl="1h", cleanup="blobs:key=new.pdf"))
    await cluster.advance_async("5m")
    assert [each async for each in truck.resources.list()] == []
    await truck.acquire("new", ttl="1h", cleanup="blobs:key=new.pdf")


@pytest.mark.long
@pytest.mark.usefixtures("blobs")
async def test_i21_failed_job_loses_only_the_objects_that_it_made(plain, failing_job):
    await plain.write("old.pdf")
    await plain.write("old/1")
    async with failing_job(["blobs:key=old.pdf", "blobs:prefix=old/", "blobs:key=new.pdf", "blobs:prefix=new/"]):
        await plain.write("new.pdf")
        await plain.write("new/1")
    assert await plain.keys() == {"old.pdf", "old/1"}


@pytest.mark.long
@pytest.mark.parametrize("question", ["unless", "keep_if"])
async def test_i21_failed_job_loses_only_the_row_that_it_made(cluster, database, failing_job, tmp_path, question):
    while_row_3_exists = {question: "SELECT 'running' FROM {schema}.uploads WHERE id = 3"}
    (tmp_path / "dsn").write_text(database.dsn())
    statements = {
        "seen": database.statement(DELETE, observe=OBSERVE, **while_row_3_exists),
        "blind": database.statement(DELETE, unfenced=True),
    }
    access = {"dsn": {"file": str(tmp_path / "dsn")}, "password_file": str(database.server.password_file)}
    cluster.handle("orders", kind="sql", statements=statements, **access)
    await database.write(1, 0)
    await database.write(3, 0)
    async with failing_job("orders,statement=seen:id=1", "old"), failing_job("orders,statement=seen:id=2", "new"):
        await database.write(2, 0)
        await database.execute("DELETE FROM uploads WHERE id = 3")
    assert await database.rows() == {1: 0}
    with pytest.raises(InvalidArgument, match="`observe`"):
        await failing_job("orders,statement=blind:id=1", "other").__aenter__()


async def test_i21_worker_says_what_was_there_before_the_job(truck, failing_job):
    drafts = {"old": 1}
    worker = working(truck, "drafts", lambda task: bool(drafts.pop(task.path)), observe=lambda t: drafts.get(t.path))
    async with worker, failing_job(["drafts:path=old", "drafts:path=new"]):
        drafts["new"] = 2
    assert drafts == {"old": 1}


async def test_i21_job_is_granted_what_its_worker_would_not_delete(truck, failing_job):
    def observe(task):
        task.failed("it is a link", retry=False, of_target=True)

    async with working(truck, "links", lambda _: True, observe=observe), failing_job("links:path=1") as lease:
        assert lease.kept


async def test_i17_not_yet_of_a_worker_makes_nothing_permanent(truck):
    request = garbagetruck.LeaseRequest(resource="a", ttl="1h", cleanup="parts:path=1", keeps_on_success=True)
    async with working(truck, "parts", lambda _: True, observe=lambda task: task.not_yet("its job runs")):
        (refusal,) = await truck.acquire_many([request])
    assert isinstance(refusal, Unavailable)
    assert "its job runs" in str(refusal)


async def test_i17_job_is_refused_if_its_worker_cannot_look(truck, failing_job):
    async with working(truck, "carts", lambda _: True):
        with pytest.raises(InvalidArgument, match="`observe`"):
            await failing_job("carts:path=1").__aenter__()
    assert [each async for each in truck.resources.list()] == []


async def test_i17_job_is_refused_while_its_worker_is_absent(cluster, truck):
    cluster.handle("carts", kind="worker")
    request = garbagetruck.LeaseRequest(resource="a", ttl="1h", cleanup="carts:path=1", keeps_on_success=True)
    (refusal,) = await truck.acquire_many([request])
    assert isinstance(refusal, Unavailable)
    assert refusal.reason == "HANDLER_DISABLED"
