"""What running programs meet while their thing is being erased, with a real node (I20)."""

import os
import signal
import subprocess
from contextlib import contextmanager
from pathlib import Path

import grpc
import pytest

import garbagetruck
from garbagetruck import Cleanup
from garbagetruck.client.temporary.places import split_into_root_and_path
from garbagetruck.v1 import erasure_pb2, erasure_pb2_grpc, temporary_pb2, temporary_pb2_grpc
from tests.cluster_fixtures.command_line import GARBAGETRUCK
from tests.cluster_fixtures.local import is_stopped, processes_of
from tests.end_to_end.apps import refuses
from tests.end_to_end.client_drivers import Failed, ProcessDriver
from tests.integration.temporary.support import contents, goes, holders, standing
from tests.support.waiting import eventually, until
from tests.unit.api.callers import token

LONG = pytest.mark.long
GONE = "^GONE .*is being erased"
BEING_CLEANED = "RESOURCE_BEING_CLEANED:? .*is being erased"
CONFLICT = "CLEANUP_CONFLICT:? .*is being erased"


class Eraser:
    """Marks things without waiting for their erasure."""

    def __init__(self, channel, admin):
        self._stub, self._admin = erasure_pb2_grpc.ErasureServiceStub(channel), admin
        self._options = {"metadata": [("authorization", f"Bearer {token('admin')}")], "timeout": 30}

    def mark(self, thing):
        request = erasure_pb2.EraseRequest(thing={"text": str(thing)}, reason="a test")
        return self._stub.Erase(request, **self._options).erasure

    def cancel(self, thing):
        self._stub.CancelErasure(erasure_pb2.CancelErasureRequest(thing={"text": str(thing)}), **self._options)

    def read(self, erasure):
        request = erasure_pb2.GetErasureRequest(resource=erasure.resource, id=erasure.id)
        return self._stub.GetErasure(request, **self._options).erasure

    def finishes(self, erasure):
        until(lambda: self.read(erasure).state == erasure_pb2.ERASURE_STATE_ERASED)

    @contextmanager
    def paused(self):
        self._admin.cleanups.pause(reason="a test")
        try:
            yield
        finally:
            self._admin.cleanups.resume()


@pytest.fixture
def eraser(node, admin):
    with grpc.insecure_channel(str(node.api)) as channel:
        yield Eraser(channel, admin)


def kept(admin, path):
    admin.release(admin.acquire(str(path), ttl=60, cleanup=Cleanup("file", path=path)), keep_resource=True)
    return path


@contextmanager
def stopped(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        until(lambda: is_stopped(pid))
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


# -- Blocks ------------------------------------------------------------------------------------------------------------


def test_i20_open_block_finishes_but_cannot_save_its_file(app, eraser, admin, folder):
    with app.temp_file(folder) as file:
        erasure = eraser.mark(file)
        refuses(GONE, app.use, file)
        refuses(BEING_CLEANED, file.keep_as, folder / "saved")
        refuses(CONFLICT, file.keep)
        refuses(BEING_CLEANED, file.hand_over, "1h")
        assert (contents(folder), holders(admin, file)) == ([file.path], [file.lease.holder])
        assert standing(admin, folder / "saved") == "untracked"
    eraser.finishes(erasure)
    assert contents(folder) == []


def test_i20_scratch_file_cannot_be_saved_from_a_marked_folder(app, eraser, admin, folder):
    with app.temp_file(folder, fallback=True) as file:
        erasure = eraser.mark(file.path.parent)
        refuses(BEING_CLEANED, file.keep_as, folder / "saved")
        assert standing(admin, folder / "saved") == "untracked"
    with app.temp_file(folder, fallback=True) as later:
        assert later.path.parent != file.path.parent
    eraser.finishes(erasure)
    assert not file.path.parent.exists()


def test_i20_ticket_is_gone_only_once_its_file_is(app, eraser, folder):
    with app.temp_file(folder) as file:
        ticket = file.hand_over("1h")
    with app.use(ticket) as reader:
        erasure = eraser.mark(file)
        refuses(BEING_CLEANED, app.use, ticket)
        refuses(BEING_CLEANED, reader.hand_over, "1h")
    eraser.finishes(erasure)
    refuses("^GONE .*was erased", app.use, ticket)


def test_refused_keep_stays_refused_after_a_cancellation(app, eraser, folder):
    with app.temp_file(folder) as file:
        ticket = file.hand_over("1h")
        eraser.mark(file)
        refuses(CONFLICT, file.keep)
        refuses(BEING_CLEANED, app.use, ticket)
        eraser.cancel(file)
    with app.use(ticket) as received:
        received.end_ticket()
    goes(file)


def test_i20_kept_file_is_refused_until_a_cancellation(app, eraser, folder):
    with app.temp_file(folder) as file:
        before_keep = file.hand_over("1h")
        file.keep()
    with app.use(file) as reader, app.temp_file(folder) as other, eraser.paused():
        tickets = [before_keep, reader.hand_over("1h")]
        eraser.mark(file)
        refuses(GONE, app.use, file)
        for call, *arguments in ([reader.keep], [reader.hand_over, "1h"], [other.keep_as, file.path]):
            refuses(BEING_CLEANED, call, *arguments)
        for ticket in tickets:
            refuses(BEING_CLEANED, app.use, ticket)
        eraser.cancel(file)
    for named in (file, *tickets):
        app.use(named).leave()


def test_i20_nothing_enters_a_folder_that_is_being_erased(app, eraser, admin, folder):
    (old := folder / "old").mkdir()
    (old / "part").touch()
    kept(admin, old)
    with app.temp_file(old) as first:  # The client now remembers the folder.
        pass
    until(lambda: admin.resources.get(str(first)).state == "cleaned")
    admin.acquire(str(old), ttl="7d", cleanup=Cleanup("file", path=old))
    with app.temp_file(folder) as other, eraser.paused():
        erasure = eraser.mark(old)
        refuses(GONE, app.use, old / "part")
        refuses(BEING_CLEANED, app.temp_file, old)
        refuses(BEING_CLEANED, other.keep_as, old / "new")
    eraser.finishes(erasure)


def test_i20_keep_as_copies_nothing_that_is_being_erased(app, eraser, admin, folder):
    (permanent := folder / "permanent").touch()
    with (
        app.temp_file(folder) as file,
        app.use(file) as used,
        app.use(file.hand_over("1h")) as received,
        app.use(kept(admin, permanent)) as unleased,
        eraser.paused(),
    ):
        erasures = [eraser.mark(file), eraser.mark(permanent)]
        for source in (file, used, received, unleased):
            refuses(BEING_CLEANED, source.keep_as, folder / "copy")
    for erasure in erasures:
        eraser.finishes(erasure)
    assert (contents(folder), standing(admin, folder / "copy")) == ([], "untracked")


def test_i1_block_protects_its_file_after_its_keep(variables, eraser, folder):
    with garbagetruck.temp_file(folder) as file:
        file.keep()
        erasure = eraser.mark(file)
        until(lambda: eraser.read(erasure).obstacles)
        assert file.path.exists()
    eraser.finishes(erasure)


@LONG
def test_i1_block_comes_back_after_an_outage(app, eraser, admin, folder):
    with app.temp_file(folder, ttl=1) as file:
        erasure = eraser.mark(file)
        with eraser.paused():
            with stopped(app.process.pid):
                until(lambda: not holders(admin, file))
            until(lambda: holders(admin, file))
        assert eraser.read(erasure).obstacles
        assert file.path.exists()
    eraser.finishes(erasure)


@LONG
def test_keep_that_outlasts_its_block_ends_the_lease_when_refused(app, eraser, node, folder):
    (server,) = processes_of(node.config)
    file = app.temp_file(folder)
    erasure = eraser.mark(file)
    with stopped(server.pid):
        refuses("not confirmed yet", file.keep, **({"timeout": 0.2} if app.is_python else {"timeoutMs": 200}))
        file.leave()
    eraser.finishes(erasure)


def test_i6_repeated_hand_over_gets_its_ticket_from_before_the_mark(eraser, node, folder):
    with node.client() as truck, truck.temp_file(folder) as file, grpc.insecure_channel(str(node.api)) as channel:
        place = split_into_root_and_path(str(file))
        request = temporary_pb2.HandOverRequest(place=place, ttl_ms=60_000, secret=os.urandom(16))
        stub, metadata = temporary_pb2_grpc.TemporaryServiceStub(channel), [("authorization", f"Bearer {token('app')}")]
        ticket = stub.HandOver(request, metadata=metadata).ticket
        eraser.mark(file)
        assert stub.HandOver(request, metadata=metadata).ticket == ticket


# -- Leases ------------------------------------------------------------------------------------------------------------


@pytest.fixture(params=["python", "node"])
async def driver(request, command_of, node, variables):
    async with ProcessDriver.running(*command_of(request.param)) as running:
        await running("connect", str(node.api))
        await running("open", 10_000, resume=True)
        yield running


def leased_file(admin, folder, ttl):
    (path := folder / "file").touch()
    return str(path), admin.acquire(str(path), ttl=ttl, cleanup=Cleanup("file", path=path))


async def test_i20_leases_are_refused_and_their_end_is_told(driver, eraser, admin, folder):
    name, short = leased_file(admin, folder, 60)
    await driver("watch", resource=name, fromIndex=1)
    await driver("acquire", name, ttlMs=86_400_000)
    eraser.mark(name)
    eraser.cancel(name)
    erasure = eraser.mark(name)
    for command, options in (("renew", {}), ("acquire", {}), ("acquire", {"ttlMs": 1_000})):
        with pytest.raises(Failed, match=BEING_CLEANED):
            await driver(command, name, **options)
    with pytest.raises(garbagetruck.Refused, match="is being erased"):
        admin.acquire("another name", ttl=60, cleanup=Cleanup("file", path=name))
    assert (await driver("get_resource", name))["state"] == "live"
    await driver("explain", name)
    admin.release(short)
    eraser.finishes(erasure)
    with pytest.raises(Failed, match=r"LEASE_ENDED.*erased"):
        await driver("renew", name)

    async def has_seen_the_end():
        return any(each["type"] == "cleanup_done" for each in await driver("seen"))

    await eventually(has_seen_the_end)
    assert await driver("listed", "events", resource=name)
    await driver("explain", name)


async def test_block_that_cannot_keep_its_resource_releases_it(driver, eraser, admin, folder):
    name, first = leased_file(admin, folder, 60)
    await driver.enter(name, keepResource=True)
    admin.release(first)
    erasure = eraser.mark(name)
    with pytest.raises(Failed, match=CONFLICT):
        await driver.leave(name)
    eraser.finishes(erasure)


# -- Commands ----------------------------------------------------------------------------------------------------------


@contextmanager
def command(*words):
    """The wrapped command prints its folder or file, and ends with its input."""
    script = 'echo "${GARBAGETRUCK_PATH:-$TMPDIR}"; cat'
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([*GARBAGETRUCK, *map(str, words), "--", "sh", "-c", script], text=True, **pipes) as process:
        try:
            yield process, Path(process.stdout.readline().strip())
        finally:
            process.kill()


@pytest.mark.parametrize("flags", [[], pytest.param(["--resume"], marks=LONG)])
def test_lease_exec_finishes_and_releases_what_it_cannot_keep(variables, eraser, folder, flags):
    (path := folder / "file").touch()
    words = ["lease", "exec", path, "--ttl", "2h", "--cleanup", f"file:path={path}", "--keep-resource", *flags]
    with command(*words) as (process, _):
        erasure = eraser.mark(path)
        with command(*words) as (late, _):
            assert "is being erased" in late.communicate(timeout=30)[1]
        assert path.exists()
        assert "is being erased" in process.communicate(timeout=30)[1]
        assert process.returncode == late.returncode != 0
    eraser.finishes(erasure)


@LONG
def test_run_finishes_before_its_folder_is_erased(variables, eraser, folder):
    with command("run", "--dir", folder) as (process, work):
        erasure = eraser.mark(work)
        assert work.is_dir()
        process.communicate(timeout=30)
        assert process.returncode == 0
    eraser.finishes(erasure)
