"""A running node follows the handlers in its files: real files, registry and machine, with a stand-in for the log."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from garbagetruck.cluster.cleanup import reloading
from garbagetruck.cluster.cleanup.registry import build_registry
from garbagetruck.cluster.config.loading import load_settings
from garbagetruck.cluster.errors import NoLeader
from garbagetruck.cluster.gateway import Consistency, ReadView
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.interface import CleanupResult
from garbagetruck.cluster.turns import TurnBudget
from tests.integration.cleanup.calls import call_of
from tests.support.configuration import MINIMAL
from tests.support.machine_driver import MachineDriver
from tests.support.waiting import eventually
from tests.unit.cleanup.fakes import ProbeHandler

INDEX = '[handlers.index]\nkind = "http"\nbase_url = "https://index.example.org"\n'
MOVED = INDEX.replace("index.example", "other.example")
MINE = '[handlers.mine]\nkind = "probe"\n'
DEEP = '[handlers.b]\nkind = "probe"\n' + "a." * 1_200 + "a = 1\n"
ROW, NAMED = {"path": "rows/7"}, {"name": "x"}


class PlugIn(ProbeHandler):
    def __init__(self, node, options, name):
        super().__init__(name)
        self.node, self.options, self.is_running = node, options, False

    async def start(self):
        self.is_running = True
        self.node.plug_ins.append(self)
        await self.node.on_start()

    async def probe(self):
        if self.node.is_unreachable:
            raise OSError("no connection")

    async def stop(self):
        self.is_running = False


class Node:
    """Also stands in for the gateway."""

    def __init__(self, folder):
        self.folder, self.config = folder, folder / "node.toml"
        self.log = MachineDriver().begin()
        self.plug_ins = []
        self.has_leader, self.is_unreachable = True, False
        self.on_start = lambda: asyncio.sleep(0)
        self.before_look = lambda: None
        self.changes = self.looks = 0

    async def read(self, consistency, *, timeout_s):
        assert consistency is Consistency.LINEARIZABLE
        if not self.has_leader:
            raise NoLeader("no leader")
        return ReadView(self.log.machine, 0, 0, 0)

    def make(self, settings):
        def find(kind):
            return (lambda options, name: PlugIn(self, options, name)) if kind == "probe" else None

        return build_registry(settings.handlers.values(), run_blocking=run_directly, find_factory=find)

    async def run_blocking(self, call):
        self.looks += 1
        self.before_look()
        return call()

    def write(self, tables):
        (new := self.folder / "new").write_text(MINIMAL + tables)
        new.replace(self.config)

    async def settle(self):
        """Wait until the node has looked at its files several times."""
        enough = self.looks + 24
        await eventually(lambda: self.looks > enough, period_s=0.001)

    async def save(self, tables):
        self.write(tables)
        await self.settle()

    def lease(self, handler, parameters, name="thing"):
        self.log.lease(name, cleanup=self.registry.resolve_cleanup(handler, parameters))

    def options(self, name):
        return self.registry.find(name).settings.options_with_secrets()

    @asynccontextmanager
    async def running(self, tables=None):
        if tables is not None:
            self.write(tables)
        loaded = load_settings(self.config, {})
        self.registry = self.make(loaded.settings)
        parts = {"make_registry": self.make, "gateway": self, "budget": TurnBudget(), "run_blocking": self.run_blocking}
        reloader = reloading.HandlerReloader(loaded, self.registry, **parts)
        await reloader.record_file_versions()
        await self.registry.start()
        self.registry.on_enabled = lambda: setattr(self, "changes", self.changes + 1)
        try:
            async with asyncio.TaskGroup() as tasks:
                following = tasks.create_task(reloader.run())
                yield self.registry
                following.cancel()
        finally:
            await self.registry.stop()
        assert not any(each.is_running for each in self.plug_ins)


@pytest.fixture
def node(tmp_path, monkeypatch):
    monkeypatch.setattr(reloading, "LOOK_EVERY_S", 0.001)
    monkeypatch.setattr(reloading, "RESOURCES_PER_SLICE", 2)
    monkeypatch.setattr(reloading, "RETRY_S_MIN", 0.001)
    return Node(tmp_path)


def events(logged, name):
    return [each for each in logged if each["event"] == name]


async def test_adding_handler_keeps_other_instances(node):
    async with node.running(MINE) as registry:
        digest = registry.digest
        await node.save(MINE + "slots = 3\n" + INDEX)
        assert registry.canonical_target("index", ROW) == "http:/index/rows/7"
        assert (registry.find("mine").settings.slots_max, len(node.plug_ins)) == (3, 1)
        assert (registry.disabled, registry.problem) == ({}, "")
        assert node.changes
        assert registry.digest != digest


@pytest.mark.parametrize(
    "fault",
    ["[handlers.half", '[handlers.b]\nkind = "nope"\n', "[handlers.file]\nroots = 7\n", "[nope]\nx = 1\n", DEEP],
    ids=["syntax", "kind", "option", "section", "depth"],
)
async def test_bad_file_changes_nothing_and_is_logged_once(node, fault):
    async with node.running(MINE) as registry:
        with capture_logs() as logged:
            await node.save(MINE + "slots = 3\n" + INDEX + fault)
            await node.settle()
        assert [each["reason"] for each in events(logged, "handlers_not_taken")] == [registry.problem]
        assert (registry.names, registry.find("mine").settings.slots_max, node.changes) == (("mine",), None, 0)
        await node.save(MINE)
        assert not registry.problem


async def test_missing_file_changes_nothing(node):
    async with node.running(MINE) as registry:
        node.config.unlink()
        await eventually(lambda: "cannot be read" in registry.problem)
        assert registry.names == ("mine",)
        await node.save(MINE + INDEX)
        assert (registry.names, registry.problem) == (("mine", "index"), "")


async def test_file_that_is_being_written_is_not_read(node):
    async with node.running(MINE) as registry:
        await node.settle()
        drafts = iter([MINE + INDEX, "[handlers", "", MINE + "# done"])
        node.before_look = lambda: (draft := next(drafts, None)) is None or node.config.write_text(MINIMAL + draft)
        with capture_logs() as logged:
            await node.settle()
        assert next(drafts, None) is None
        assert (logged, registry.names) == ([], ("mine",))


async def test_swap_of_a_config_maps_link_is_noticed(node):
    for version, tables in (("one", MINE), ("two", MINE + INDEX)):
        (node.folder / version).mkdir()
        (node.folder / version / "node.toml").write_text(MINIMAL + tables)
    (node.folder / "..data").symlink_to("one")
    node.config.symlink_to("..data/node.toml")
    async with node.running() as registry:
        await node.settle()
        (node.folder / "..data_tmp").symlink_to("two")
        (node.folder / "..data_tmp").replace(node.folder / "..data")
        await eventually(lambda: "index" in registry.names)


@pytest.mark.parametrize(
    ("tables", "told"),
    [(MOVED, "changed from index.example.org"), ("", "the handler was removed")],
    ids=["moved", "removed"],
)
async def test_unrecorded_handler_in_use_is_neither_moved_nor_removed(node, tables, told):
    async with node.running(INDEX) as registry:
        for number in range(5):
            node.log.lease(f"before-{number}")
        node.lease("index", ROW)
        await node.save(MINE + tables)
        assert told in registry.problem
        assert "restart the node" in registry.problem
        assert (registry.names, node.options("index")["base_url"]) == (("index",), "https://index.example.org")
        assert not node.plug_ins


async def test_later_step_counts_as_use(node):
    async with node.running(MINE + INDEX) as registry:
        steps = {"cleanup": registry.resolve_cleanup("mine", NAMED), "later": (registry.resolve_cleanup("index", ROW),)}
        node.log.one(replace(node.log.acquiring(), **steps))
        await node.save(MINE + MOVED)
        assert "handlers.index" in registry.problem


async def test_unused_handler_may_move_and_go(node):
    async with node.running(INDEX + MINE) as registry:
        await node.save(MOVED)
        assert (registry.names, node.options("index")["base_url"]) == (("index",), "https://other.example.org")
        await eventually(lambda: not node.plug_ins[0].is_running)


async def test_acquire_during_reload_cancels_change(node):
    async with node.running(MINE) as registry:

        async def acquire():
            node.lease("mine", NAMED)

        node.on_start = acquire
        await node.save(MINE + "place = 2\n")
        assert "handlers.mine: its options" in registry.problem
        assert [each.is_running for each in node.plug_ins] == [True, False]


async def test_only_location_change_needs_leader(node):
    async with node.running(INDEX) as registry:
        node.has_leader = False
        await node.save(INDEX + MINE)
        assert registry.names == ("index", "mine")
        await node.save(MOVED + MINE)
        assert "no leader" in registry.problem
        node.has_leader = True
        await eventually(lambda: "other" in node.options("index")["base_url"])


async def test_reload_waits_until_new_instance_is_reachable(node):
    async with node.running(MINE) as registry:
        node.is_unreachable = True
        await node.save(MINE + "place = 2\n" + INDEX)
        assert "no connection" in registry.problem
        assert (registry.names, registry.disabled, node.options("mine")) == (("mine",), {}, {})
        node.is_unreachable = False
        await eventually(lambda: node.options("mine") == {"place": 2})


async def test_corrected_options_enable_disabled_handler(node):
    async with node.running(f'[handlers.file]\nroots = ["{node.folder}/typo"]\n') as registry:
        assert "file" in registry.disabled
        await node.save(f'[handlers.file]\nroots = ["{node.folder}"]\n')
        assert (registry.disabled, registry.problem) == ({}, "")


async def test_running_call_ends_on_the_old_instance(node):
    secret = node.folder / "key"
    secret.write_text("one")
    async with node.running(MINE + f'key = {{ file = "{secret}" }}\n') as registry:
        node.lease("mine", NAMED)
        handler, (old,), release = registry.find("mine").handler, node.plug_ins, asyncio.Event()

        async def slowly(_call):
            await release.wait()
            return CleanupResult.done()

        old.on_clean = slowly
        running = asyncio.create_task(handler.clean(call_of(handler, NAMED)))
        await eventually(lambda: old.running)
        secret.write_text("second")
        await eventually(lambda: node.options("mine") == {"key": "second"})
        await node.settle()
        assert old.is_running
        await handler.clean(call_of(handler, NAMED))  # as an attempt that had only observed
        assert (len(old.calls), len(node.plug_ins[-1].calls)) == (1, 1)
        release.set()
        assert await running == CleanupResult.done()
        await eventually(lambda: not old.is_running)


async def test_new_root_is_accepted_only_after_first_root(node):
    one, two = node.folder / "one", node.folder / "two"
    one.mkdir()
    two.mkdir()
    async with node.running(f'[handlers.file]\nroots = {{ one = "{one}" }}\n') as registry:
        node.lease("file", ROW)
        await node.save(f'[handlers.file]\nroots = {{ two = "{two}", one = "{one}" }}\n')
        assert f" to {two}, but resources still use this handler" in registry.problem
        await node.save(f'[handlers.file]\nroots = {{ one = "{one}", two = "{two}" }}\n')
        assert registry.canonical_target("file", ROW | {"root": "two"}) == f"file:{two}/rows/7"


async def test_new_root_may_not_lie_within_one_that_serves(node):
    (node.folder / "outer/inner").mkdir(parents=True)
    (node.folder / "link").symlink_to("outer/inner")
    outer = f'[handlers.file]\nroots = ["{node.folder}/outer"]\n'
    async with node.running(outer) as registry:
        await node.save(f'[handlers.inner]\nkind = "file"\nroots = ["{node.folder}/link"]\n{outer}')
        await eventually(lambda: "lies within" in registry.disabled.get("inner", ""))
        assert "file" not in registry.disabled


def rows(secret, *statements):
    step = 'steps = [{ sql = "DELETE FROM t WHERE id = :id" }]\nparameters = { id = "text" }\nunfenced = true\n'
    tables = "".join(f"[handlers.sql.statements.{name}]\n{step}" for name in statements)
    return f'[handlers.sql]\ndsn = {{ file = "{secret}" }}\n{tables}'


@pytest.fixture
def dsn(node):
    """The address of a database whose socket does not exist."""
    (secret := node.folder / "dsn").write_text(f"postgresql://cleaner@/orders?host={node.folder}")
    return secret


@pytest.mark.parametrize(
    ("parameters", "statements", "is_taken"),
    [({"statement": "a"}, "ab", True), ({}, "ab", False), ({"statement": "a"}, "b", False)],
    ids=["named", "implied", "removed"],
)
async def test_sql_reload_must_keep_statements_in_use(node, dsn, parameters, statements, is_taken):
    async with node.running(rows(dsn, "a")) as registry:
        node.lease("sql", {"id": "7", **parameters})
        node.write(rows(dsn, *statements))
        await eventually(lambda: node.changes or registry.problem)
        assert [*node.options("sql")["statements"]] == [*(statements if is_taken else "a")]


async def test_secret_for_other_database_is_refused(node, dsn):
    async with node.running(rows(dsn, "a")) as registry:
        node.lease("sql", {"id": "7"})
        dsn.write_text(dsn.read_text().replace("orders", "staging"))
        await eventually(lambda: "/staging, but resources still use" in registry.problem)
        await node.settle()
        assert "orders" in node.options("sql")["dsn"]


async def test_a_mistake_elsewhere_holds_up_no_rotation(node):
    mine, other = node.folder / "mine", node.folder / "other"
    mine.write_text("one")
    other.write_text("one")
    tables = MINE + f'key = {{ file = "{mine}" }}\n[handlers.other]\nkind = "probe"\nkey = {{ file = "{other}" }}\n'
    async with node.running(tables) as registry:
        other.unlink()
        await node.save(tables + "[handlers.half")
        mine.write_text("two")
        await eventually(lambda: node.options("mine") == {"key": "two"})
        assert (node.options("other"), bool(registry.problem)) == ({"key": "one"}, True)


async def test_non_handler_settings_are_logged_not_applied(node):
    async with node.running(MINE) as registry:
        with capture_logs() as logged:
            await node.save(MINE + INDEX + "[cleanup]\nslots = 3\n")
        assert [each["keys"] for each in events(logged, "settings_not_taken")] == [["cleanup.slots"]]
        assert (registry.names, registry.problem) == (("mine", "index"), "")


async def test_separate_handlers_file_is_reloaded(node):
    (further := node.folder / "further.toml").write_text("")
    async with node.running('[cleanup]\nhandlers_file = "further.toml"\n' + INDEX) as registry:
        further.write_text(MOVED + MINE)
        await eventually(lambda: "mine" in registry.names)
        assert "other" in node.options("index")["base_url"]
