"""What the leader and a built-in handler tell each other arrives on every way between them (I14, I18, I20).

A witness that got lost would delete a file in use, and a lost embargo would let a program write into the trash.
"""

import asyncio
import contextvars
import errno
import json
import os
import threading
from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest import mock

import pytest
import structlog

import garbagetruck
from garbagetruck.base import nfs
from garbagetruck.base.in_use import Lock
from garbagetruck.base.roots import ID_FILE
from garbagetruck.cli.processes.worker_files import start_file_cleaner
from garbagetruck.cluster.api.rights import EVERYTHING
from garbagetruck.cluster.cleanup.adapters import RegistryResolver
from garbagetruck.cluster.cleanup.wrappers import OnOwnLoop, Retirable, retire
from garbagetruck.cluster.gateway import Presence, StoreUnavailable
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.file import FileHandler, Markers, fence, make_file_handler_factory
from garbagetruck.cluster.handlers.file.removal import observe
from garbagetruck.cluster.handlers.file.uses import STILL_WRITTEN, WRITTEN_AFTER_RELEASE
from garbagetruck.cluster.handlers.file.walk import RootChangedError
from garbagetruck.cluster.handlers.file.worker_root import HostRoot
from garbagetruck.cluster.handlers.interface import CleanupResult, Handler
from garbagetruck.cluster.handlers.observations import InspectingHandler, Observation
from garbagetruck.cluster.handlers.settings import EMBARGO_MS
from garbagetruck.cluster.handlers.sql import make_sql_handler_factory
from garbagetruck.cluster.handlers.witnesses import CACHED_MS_MAX
from tests.integration.cleanup.calls import file_handler
from tests.integration.cleanup.one_leader import leader_with
from tests.support.trash import in_trash, write
from tests.support.waiting import eventually
from tests.unit.cleanup.fakes import ProbeHandler
from tests.unit.cleanup.workplace import workplace
from tests.unit.client import fake_cluster

TRASH_MS = 60_000
DRAWN = "gt0abcdefghijklm"


class Wrapper(Handler):
    """A plug-in that passes its arguments on to a built-in handler, and treats them as the interface describes them."""

    def __init__(self, inner):
        self.inner = inner
        self.scheme = inner.scheme

    def canonical_target(self, parameters):
        return self.inner.canonical_target(parameters)

    async def start(self):
        await self.inner.start()

    async def probe(self):
        await self.inner.probe()

    async def identify_stores(self):
        return await self.inner.identify_stores()

    async def stop(self):
        await self.inner.stop()

    async def observe(self, parameters):
        assert type(parameters) is dict
        identity = await self.inner.observe(parameters)
        assert json.loads(json.dumps(identity)) == identity
        return identity

    async def clean(self, call):
        return await self.inner.clean(call)


class DetachedWrapper(Wrapper):
    """A plug-in that observes outside the caller's context, as a thread pool or a task with a queue does."""

    async def observe(self, parameters):
        return await asyncio.create_task(self.inner.observe(parameters), context=contextvars.Context())


class Subclass(FileHandler):
    """A plug-in that overrides the methods of a built-in handler, and passes its arguments on."""

    async def observe(self, parameters):
        assert type(parameters) is dict
        return await super().observe(parameters)

    async def clean(self, call):
        return await super().clean(call)


def make_file_handler(root):
    return make_file_handler_factory(run_directly)({"roots": [str(root)], "directories": True, "trash": "1m"}, "file")


def as_plug_in(handler):
    return Retirable(OnOwnLoop(handler, "plug-in", lambda run, name: threading.Thread(target=run, name=name)))


def record_proposals(leader):
    """Return a list to which the leader adds each operation that it proposes."""
    proposed, propose = [], leader.ledger.propose

    async def record(operations):
        proposed.extend(operations)
        return await propose(operations)

    leader.ledger.propose = record
    return proposed


def describe_way(leader, handler="file", **parameters):
    def cleanup(path):
        return handler, {"path": path, **parameters}

    return SimpleNamespace(leader=leader, cleanup=cleanup, proposed=record_proposals(leader))


# -- The ways ----------------------------------------------------------------------------------------------------------


@asynccontextmanager
async def in_a_group(root):
    async with leader_with(file=Retirable(make_file_handler(root))) as leader:
        yield describe_way(leader)


@asynccontextmanager
async def alone(root):
    """The handler gives up its shared call, as after a change of its root, and observes the target by itself."""
    handler = make_file_handler(root)
    observe_all, get_root_identity = handler.observe_all, handler._get_root_identity

    def fail_once(_name):
        handler._get_root_identity = get_root_identity
        raise RootChangedError("the root has just changed")

    async def observe_all_after_a_change(*arguments):
        handler._get_root_identity = fail_once
        await observe_all(*arguments)

    handler.observe_all = observe_all_after_a_change
    async with leader_with(file=Retirable(handler)) as leader:
        yield describe_way(leader)


@asynccontextmanager
async def a_second_time(root):
    """The handler notices a change of its root only in the shared thread, and observes the target again."""
    failures = [RootChangedError("the root has just changed")]

    def fail_once(*arguments, **options):
        if failures:
            raise failures.pop()
        return observe(*arguments, **options)

    with mock.patch("garbagetruck.cluster.handlers.file.handler.observe", fail_once):
        async with in_a_group(root) as way:
            yield way


@asynccontextmanager
async def after_a_reload(root):
    """The attempt still has the old instance, which passes its calls to the new one."""
    old = Retirable(make_file_handler(root))
    async with leader_with(file=old) as leader, file_handler(root, directories=True, trash="1m") as new:
        await retire(old, Retirable(new))
        yield describe_way(leader)


@asynccontextmanager
async def through_a_worker(root):
    """The leader's roster, gRPC, the client's worker, and the `file` handler of `worker --root`."""

    def serve(method):
        async def call(request, _context):
            return method(request, EVERYTHING)

        return call

    (host := HostRoot(str(root), "carts")).open()
    async with (
        workplace() as leader,
        fake_cluster.nodes(1) as (node,),
        start_file_cleaner(host, "carts", TRASH_MS) as files,
    ):
        roster, ready = leader.executor.roster, asyncio.Event()
        node.answer("Poll", lambda request, _context: roster.poll(request, EVERYTHING, 5.0))
        node.answer("Begin", serve(roster.begin))
        node.answer("Answer", serve(roster.answer))
        async with garbagetruck.connect(node.address) as truck:
            working = asyncio.create_task(
                truck.work("carts", files.clean, observe=files.observe, fences=True, on_ready=ready.set)
            )
            await ready.wait()
            yield describe_way(leader, "carts")
        await working


@asynccontextmanager
async def through_a_wrapper(root):
    async with leader_with(file=as_plug_in(Wrapper(make_file_handler(root)))) as leader:
        yield describe_way(leader)


@asynccontextmanager
async def through_a_detached_wrapper(root):
    async with leader_with(file=as_plug_in(DetachedWrapper(make_file_handler(root)))) as leader:
        yield describe_way(leader)


@asynccontextmanager
async def through_a_subclass(root):
    handler = make_file_handler(root)
    handler.__class__ = Subclass
    async with leader_with(file=as_plug_in(handler)) as leader:
        yield describe_way(leader)


ALL_WAYS = [in_a_group, alone, a_second_time, after_a_reload, through_a_worker, through_a_wrapper, through_a_subclass]


@pytest.fixture
def root(tmp_path, monkeypatch):
    monkeypatch.setattr(structlog, "configure", lambda **_settings: None)  # a worker would change it for all tests
    (tmp_path / "root").mkdir()
    return tmp_path / "root"


async def first_proposal(way):
    await eventually(lambda: way.proposed)
    return way.proposed[0]


# -- From the API to the handler ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("open_way", [in_a_group, through_a_wrapper, through_a_detached_wrapper])
async def test_reader_finds_a_file_that_another_has_locked(root, open_way):
    write(root, "a")
    async with open_way(root) as way:
        lock = Lock(str(root / ID_FILE), ["a"])
        lock.take()
        presence = await RegistryResolver(way.leader.registry).inspect_target("file", {"path": "a"})
        lock.release()
    assert presence is Presence.FILE


async def test_i18_failing_disk_is_not_mistaken_for_a_target_that_nobody_may_clean(root):
    (root / "link").symlink_to(root.parent)
    async with in_a_group(root) as way:
        resolver = RegistryResolver(way.leader.registry)
        assert await resolver.inspect_target("file", {"path": "link/a"}) is Presence.UNKNOWN
        failure = OSError(errno.EIO, "Input/output error")
        with mock.patch("garbagetruck.cluster.handlers.file.handler.observe", side_effect=failure):
            with pytest.raises(StoreUnavailable, match="Input/output error"):
                await resolver.inspect_target("file", {"path": "a"})
            assert await resolver.target_exists("file", {"path": "a"}) is None


async def test_i18_disabled_handler_cannot_say_what_its_store_has(root):
    async with in_a_group(root) as way:
        with (
            mock.patch.object(type(way.leader.registry), "disabled", {"file": "its disk has stalled"}),
            pytest.raises(StoreUnavailable, match="its disk has stalled"),
        ):
            await RegistryResolver(way.leader.registry).inspect_target("file", {"path": "a"})


# -- From the leader to the handler ------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_erased", [False, True])
@pytest.mark.parametrize("open_way", [*ALL_WAYS, through_a_detached_wrapper])
async def test_i18_locked_file_stays(root, open_way, is_erased):
    write(root, "a")
    async with open_way(root) as way:
        lock = Lock(str(root / (HostRoot.ID_NAME if open_way is through_a_worker else ID_FILE)), ["a"])
        lock.take()
        way.leader.use(way.cleanup("a"))
        if is_erased:
            way.leader.driver.erase()
        postponement = await first_proposal(way)
        lock.release()
    assert postponement.is_locked
    assert (root / "a").exists()


@pytest.mark.parametrize("open_way", ALL_WAYS)
async def test_i18_file_that_is_still_written_stays(root, open_way):
    write(root, "a")
    async with open_way(root) as way:
        way.leader.ledger.quiet_ms = lambda _resource: 3_600_000
        way.leader.use(way.cleanup("a"))
        assert (await first_proposal(way)).because.endswith(STILL_WRITTEN)
    assert (root / "a").exists()


@pytest.mark.parametrize("open_way", ALL_WAYS)
async def test_i18_folder_that_was_written_after_its_release_stays(root, open_way):
    async with open_way(root) as way:
        write(root, f"{DRAWN}/log")
        way.leader.ledger.orphaned_for_ms = lambda _resource: 5_000
        way.leader.use(way.cleanup(DRAWN))
        assert (await first_proposal(way)).because.endswith(WRITTEN_AFTER_RELEASE)
    assert (root / DRAWN / "log").exists()


@pytest.mark.parametrize("open_way", ALL_WAYS)
async def test_i20_erasure_purges_the_trash(root, open_way):
    async with open_way(root) as way:
        write(root, "a")
        way.leader.use(way.cleanup("a"))
        await way.leader.until_over()
        assert in_trash(root)

        write(root, "a")
        way.leader.use(way.cleanup("a"))
        way.leader.driver.erase()
        await way.leader.until_over()
    assert not in_trash(root)
    assert not (root / "a").exists()


@pytest.mark.parametrize("is_erased", [False, True])
@pytest.mark.parametrize("wrap", [lambda handler: handler, Retirable], ids=["bare", "replaceable"])
async def test_i5_i20_only_an_erasure_is_observed_as_final_and_may_be_fenced(wrap, is_erased):
    class Bucket(ProbeHandler, InspectingHandler):
        async def inspect_target(self, call):
            asked.append((call.is_final, call.has_existed()))
            return Observation("v1", is_fenced=call.is_final)

    asked, bucket = [], Bucket()
    bucket.can_fence = False
    async with leader_with(probe=wrap(bucket)) as leader:
        proposed = record_proposals(leader)
        leader.ledger.has_deleted = lambda _namespace, _cleanup: True
        leader.use(("probe", {"name": "a"}))
        if is_erased:
            leader.driver.erase()
        await leader.until_over()
    assert asked == [(is_erased, is_erased)]
    assert proposed[0].embargo_ms == (None if is_erased else EMBARGO_MS)


# -- From the handler to the leader ------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_on_nfs", [False, True])
@pytest.mark.parametrize("open_way", ALL_WAYS)
async def test_i14_claim_has_the_size_and_the_embargo_of_a_trashed_file(root, monkeypatch, open_way, is_on_nfs):
    write(root, "a", "12345")
    async with open_way(root) as way:
        if is_on_nfs:
            monkeypatch.setattr(nfs, "get_remote_fs_type", lambda _device: "nfs4")
        way.leader.use(way.cleanup("a"))
        await way.leader.until_over()
    claim, report = way.proposed
    assert (claim.size_bytes, claim.embargo_ms) == (5, CACHED_MS_MAX if is_on_nfs else None)
    assert type(claim.identity) is str
    assert not report.lifts_embargo


async def test_wrapper_gets_a_sized_identity(root):
    write(root, "a", "12345")
    write(root, "b")
    os.link(root / "b", root / "c")
    async with file_handler(root) as handler:
        sized, plain = [await Wrapper(handler).observe({"path": path}) for path in "ab"]
    assert (isinstance(sized, str), sized.size_bytes, plain.size_bytes) == (True, 5, None)


async def test_row_batches_are_reserved_through_a_wrapper():
    class WithoutDatabase(Wrapper):
        start, probe, identify_stores = Handler.start, Handler.probe, Handler.identify_stores

        async def clean(self, call):
            reserved.append(call.tally.reserved)
            return CleanupResult.done()

    step = {"sql": "DELETE FROM u WHERE id IN (SELECT id FROM u LIMIT 1)", "batches_max": 40}
    options = {"dsn": "postgresql://u@localhost/d", "statements": {"s": {"steps": [step], "unfenced": True}}}
    reserved = []
    handler = WithoutDatabase(make_sql_handler_factory(run_directly)(options, "sql"))
    async with leader_with(sql=as_plug_in(handler)) as leader:
        proposed = record_proposals(leader)
        leader.use(("sql", {"statement": "s"}))
        await leader.until_over()
    assert [proposed[0].batches] == reserved == [(2,)]


@pytest.mark.parametrize("wrap", [Retirable, lambda handler: as_plug_in(Wrapper(handler))], ids=["built-in", "plug-in"])
@pytest.mark.parametrize("reason", ["root_not_writable", "root_not_marked", "root_locked", "handler_disabled"])
async def test_problem_of_a_root_keeps_its_reason(root, monkeypatch, wrap, reason):
    markers = Markers(joined=reason == "root_not_marked")
    folder = root / "missing" if reason == "handler_disabled" else root
    handler = make_file_handler_factory(run_directly, markers)({"roots": {"a": str(folder)}, "trash": "0s"}, "file")
    if reason == "root_not_writable":
        monkeypatch.setattr(os, "access", lambda *_, **__: False)
    elif reason == "root_locked":
        handler._held_locks["a"] = str(write(root, "lock"))
        monkeypatch.setattr(fence, "try_lock", lambda *_: False)
    async with leader_with(file=wrap(handler)) as leader:
        assert leader.registry.disabled_reasons == {"file": reason}
        assert type(leader.registry.disabled["file"]) is str
