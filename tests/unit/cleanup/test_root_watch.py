"""A root that shows lost writes stops all cleanups, whatever happens to the roots afterwards (I14). Time is skipped.

The handlers, their folders and the machine are real. tests/end_to_end/test_other_histories.py has real nodes.
"""

import asyncio
import shutil
import threading
from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest.mock import AsyncMock

import msgspec
import pytest

from garbagetruck.base.roots import ID_FILE
from garbagetruck.cluster.cleanup.adapters import build_node_registry
from garbagetruck.cluster.cleanup.registry import LOOK_S_MAX, RETRY_S_MAX
from garbagetruck.cluster.cleanup.root_watch import RootWatch
from garbagetruck.cluster.cleanup.store_watch import StoreWatch
from garbagetruck.cluster.config.loading import load_settings
from garbagetruck.cluster.errors import OperatingError
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.file.handler import FileHandler
from garbagetruck.cluster.handlers.file.progress import Progress, ProgressFile
from garbagetruck.cluster.machine.records import CleanupSpec
from garbagetruck.cluster.machine.records.operations import NoteRootConflict
from tests.support.configuration import MINIMAL
from tests.support.machine_driver import MachineDriver

pytestmark = pytest.mark.long

STEP_S = 0.25
TURNS_PER_STEP = 10
LOOKS_S = 4
"""The time of several looks at each root."""
PAIR = 'a = "{0}/first", b = "{0}/second"'


class Node:
    """A cluster of one node. Its handler `pair` has two roots, and cannot start while one of them is missing.

    The handler `worker` has no root, so it stops only because the cluster may have lost its keeps.
    """

    def __init__(self, folder):
        self.folder, self.first, self.second = folder, folder / "first", folder / "second"
        self.file = progress_file(self.first)
        self.log = MachineDriver().begin()
        for handler in ("pair", "worker"):  # only the stores of a handler in use are recorded
            self.log.lease(handler, cleanup=CleanupSpec(handler, (), f"{handler}:/used"))
        self.roots, self.more = PAIR, ""
        self.commits_conflicts = True
        self.before_reading = _at_once
        self.was_allowed_to_clean = False

    def build_registry(self):
        handlers = f'[handlers.pair]\nkind = "file"\nroots = {{ {self.roots} }}\n[handlers.worker]\n{self.more}'
        (config := self.folder / "node.toml").write_text(MINIMAL + handlers.replace("{0}", str(self.folder)))
        settings = load_settings(config, {}, {"node.data_dir": str(self.folder / "data")}).settings
        return build_node_registry(settings, run_blocking=run_directly, make_thread=threading.Thread)

    @asynccontextmanager
    async def running(self):
        self.registry = self.build_registry()
        self.was_allowed_to_clean = False
        machine, leadership = self.log.machine, SimpleNamespace(leading=True, confirm=_at_once)
        shared = {"registry": self.registry, "machine": machine, "queue": self}
        self._stores = StoreWatch(peers=self, leading=leadership, on_spelled=len, **shared)
        roots = RootWatch(
            cluster_id="tests",
            leadership=leadership,
            applied_index=lambda: len(self.log.payloads),
            run_blocking=self._run_blocking,
            boottime_ns=lambda: round(asyncio.get_running_loop().time() * 1e9),
            wall_ms=lambda: 1,
            **shared,
        )
        self.registry.on_seen, self.registry.are_roots_clear = self._stores.compare, roots.are_roots_safe
        self.log.advance(1)  # a new leader's first entry
        roots.started_leading(epoch=1)
        await self.registry.start()
        try:
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(each.run()) for each in (self._stores, roots)]
                yield
                for each in tasks:
                    each.cancel()
        finally:
            await self.registry.stop()

    async def submit(self, operations, timeout_s):
        if isinstance(operations[0], NoteRootConflict) and not self.commits_conflicts:
            raise OperatingError("the proposal has failed")
        outcomes = self.log.many(*operations)
        self._stores.on_changed()
        return outcomes

    async def fetch_status(self, _member):
        return SimpleNamespace(stores=self.registry.stores_by_handler)

    async def _run_blocking(self, call):
        if getattr(call, "__name__", "") == "read":
            await self.before_reading(call.__self__.root)
        return call()

    async def pass_time(self, span_s=LOOKS_S):
        for _ in range(round(span_s / STEP_S)):
            asyncio.get_running_loop().advance(STEP_S)
            for _ in range(TURNS_PER_STEP):
                await asyncio.sleep(0)
                self.was_allowed_to_clean |= self.registry.may_start_cleanup("worker")

    async def stays_stopped(self, span_s=LOOKS_S):
        await self.pass_time(span_s)
        assert not self.was_allowed_to_clean
        assert "is ahead" in self.registry.disabled["worker"]

    def read_progress(self):
        return msgspec.json.decode(self.file.read_bytes(), type=Progress)

    def lose_writes(self):
        """Only the first root shows it."""
        ahead = msgspec.structs.replace(self.read_progress(), index=1_000)
        self.file.write_bytes(msgspec.json.encode(ahead))

    async def record_conflict(self):
        self.lose_writes()
        async with self.running():
            await self.stays_stopped()

    def add_copy(self, *, has_file=False):
        """Give another handler a copy of the first root."""
        copy = shutil.copytree(self.first, self.folder / "copy")
        if not has_file:
            progress_file(copy).unlink()
        self.more = f'[handlers.copy]\nkind = "file"\nroots = ["{copy}"]\n'
        return copy

    def slow_down(self, root, delay_s):
        self.before_reading = lambda read: asyncio.sleep(delay_s if read == str(root) else 0)


async def _at_once(*_):
    pass


def progress_file(root):
    return ProgressFile(str(root), "", "tests").path


@pytest.fixture
async def node(tmp_path):
    """It has run once, so its roots are recorded and have their files."""
    made = Node(tmp_path.resolve())
    for each in (made.first, made.second, tmp_path / "data"):
        each.mkdir()
    async with made.running():
        await made.pass_time()
    assert made.was_allowed_to_clean
    assert made.log.machine.stores()["pair"].stores
    return made


# -- Finding a conflict ------------------------------------------------------------------------------------------------


async def test_i14_no_handler_begins_before_a_slow_root_is_read(node):
    node.lose_writes()
    node.slow_down(node.first, LOOK_S_MAX - 2)
    async with node.running():
        await node.stays_stopped(LOOK_S_MAX)


async def test_i14_root_is_read_although_its_handler_cannot_start(node):
    node.lose_writes()
    shutil.rmtree(node.second)
    async with node.running():
        await node.stays_stopped()
    assert node.read_progress().index == 1_000


@pytest.mark.parametrize("has_file", [True, False])
async def test_i14_root_is_written_although_its_handler_cannot_start(node, has_file):
    shutil.rmtree(node.second)
    if not has_file:
        node.file.unlink()
    async with node.running():
        await node.pass_time()
        assert str(node.second) in node.registry.disabled["pair"]
    assert node.read_progress().index == len(node.log.payloads)


# -- Keeping it --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("commits", [True, False], ids=["logged", "unlogged"])
@pytest.mark.parametrize("change", ["copied", "respelled", "id_removed"])
async def test_i14_cleanups_stay_stopped_while_the_roots_change(node, change, commits):
    node.lose_writes()
    node.commits_conflicts = commits
    shutil.rmtree(node.second)
    if change == "copied":
        node.add_copy()
    async with node.running():
        await node.stays_stopped()
        if change == "respelled":
            (node.folder / "link").symlink_to(node.first)
            node.roots = PAIR.replace("first", "link")
            node.slow_down(node.folder / "link", 3)
            await node.registry.replace_handlers(node.build_registry(), _at_once)
        elif change == "id_removed":
            node.slow_down(node.first, 3)
            (node.first / ID_FILE).unlink()
        await node.stays_stopped(3 * LOOKS_S)


async def test_i14_copy_that_answers_first_ends_no_conflict(node):
    await node.record_conflict()
    node.add_copy()
    node.slow_down(node.first, 2 * LOOKS_S)
    async with node.running():
        await node.stays_stopped()
        await node.stays_stopped(2 * LOOKS_S)


async def test_i14_unlogged_conflict_outlasts_the_start_of_its_handler(node, monkeypatch):
    """The root is behind a link, so its path changes when the handler starts. From then on it is slow to answer."""
    node.lose_writes()
    node.commits_conflicts = False
    node.first.symlink_to(disk := node.first.rename(node.folder / "disk"))
    start = FileHandler.start
    monkeypatch.setattr(FileHandler, "start", AsyncMock(side_effect=OSError("not yet")))
    node.slow_down(disk, 2 * RETRY_S_MAX)
    async with node.running():
        await node.stays_stopped()
        assert str(node.first) in node.registry.disabled["worker"]
        monkeypatch.setattr(FileHandler, "start", start)
        await node.stays_stopped(2 * LOOKS_S)
        assert str(disk) in node.registry.disabled["worker"]


@pytest.mark.parametrize("has_copy", [False, True], ids=["alone", "beside_a_copy"])
@pytest.mark.parametrize("fault", ["damaged_file", "damaged_id", "missing", "unmounted", "hanging"])
async def test_i14_conflict_outlasts_a_root_that_cannot_be_read(node, fault, has_copy):
    await node.record_conflict()
    if has_copy:
        node.add_copy()
    if fault == "hanging":
        node.slow_down(node.first, 10 * LOOK_S_MAX)
    elif fault.startswith("damaged"):
        (node.file if fault == "damaged_file" else node.first / ID_FILE).write_text("?")
    else:
        shutil.rmtree(node.first)
    if fault == "unmounted":
        node.first.mkdir()
    async with node.running():
        await node.stays_stopped(LOOK_S_MAX + LOOKS_S)


@pytest.mark.parametrize(
    "roots",
    [
        pytest.param('a = "{0}/moved", b = "{0}/second"', id="moved"),
        pytest.param('c = "{0}/first", b = "{0}/second"', id="renamed"),
        pytest.param('c = "{0}/moved", b = "{0}/second"', id="moved_and_renamed"),
        pytest.param('b = "{0}/first", a = "{0}/second"', id="names_swapped"),
        pytest.param('b = "{0}/first"', id="name_of_a_dropped_root"),
    ],
)
async def test_i14_conflict_follows_a_missing_root_through_a_change(node, roots):
    await node.record_conflict()
    shutil.rmtree(node.first)
    node.roots = roots
    async with node.running():
        await node.stays_stopped()


# -- Ending it ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("fault", ["missing", "unmounted", "damaged_file"])
async def test_i14_root_that_once_lacked_the_file_counts_only_while_it_can_be_read(node, fault):
    await node.record_conflict()
    copy = node.add_copy(has_file=True)
    async with node.running():
        node.file.unlink()
        await node.stays_stopped()
        if fault == "damaged_file":
            node.file.write_text("?")
        else:
            node.first.rename(node.folder / "away")
        if fault == "unmounted":
            node.first.mkdir()
        await node.stays_stopped()
        progress_file(copy).unlink()
        await node.stays_stopped()

        if fault == "damaged_file":
            node.file.unlink()
        else:
            (node.folder / "away").replace(node.first)
        await node.pass_time()
        assert node.was_allowed_to_clean


async def test_conflict_ends_although_the_looks_at_two_copies_always_overlap(node):
    begun = []

    async def wait_for_the_other(root):
        if root != str(node.second):
            begun.append(root)
            while begun[-1] == root:  # noqa: ASYNC110
                await asyncio.sleep(STEP_S)

    await node.record_conflict()
    node.add_copy()
    node.file.unlink()
    node.before_reading = wait_for_the_other
    async with node.running():
        await node.pass_time(2 * LOOKS_S)
    assert node.file.exists()
