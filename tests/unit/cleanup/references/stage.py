"""A leader with a real machine and a real `file` handler, whose rows are in memory."""

import asyncio
import itertools
from contextlib import asynccontextmanager
from random import Random
from typing import ClassVar

from msgspec.structs import replace

from garbagetruck.base.references import Column, Declaration, Holding
from garbagetruck.base.roots import TemporaryRoot
from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.cleanup.executor import CleanupExecutor
from garbagetruck.cluster.cleanup.references.places import Places
from garbagetruck.cluster.cleanup.references.service import NodeReferences
from garbagetruck.cluster.cleanup.references.watch import Watches
from garbagetruck.cluster.cleanup.registry import HandlerRegistry, Registered, build_registry
from garbagetruck.cluster.config.executor import ExecutorSettings
from garbagetruck.cluster.handlers.interface import CleanupResult, Handler
from garbagetruck.cluster.handlers.references import Answer, Decision, Drop, EndingValues, Review, RowsUnknownError
from garbagetruck.cluster.handlers.s3.options import parse_location
from garbagetruck.cluster.handlers.settings import HandlerSettings
from garbagetruck.cluster.machine.records import CleanupSettings
from garbagetruck.cluster.machine.records.operations import AcquireLease
from tests.integration.cleanup.one_leader import Leader
from tests.integration.clock import loop_clock
from tests.support.machine_driver import MachineDriver
from tests.unit.cleanup.fakes import ProbeHandler

GRACE_MS = 2_001


def run_blocking(call):
    return asyncio.get_running_loop().run_in_executor(None, call)


def declare(place, *, prefix="photos/", handler="app", name="photos", **options):
    columns = (Column("", "photos", "key"),)
    return Declaration(handler=handler, name=name, place=f"{place}/", columns=columns, prefix=prefix, **options)


def doing(action):
    async def act():
        action()

    return act


def failing(**flags):
    async def fail():
        raise RowsUnknownError("the database is down", **flags)

    return fail


class MemoryRows:
    """A `RowDatabase`. `before` maps a method's name to a coroutine function that is awaited first, and may raise."""

    def __init__(self, declaration):
        self.declaration = declaration
        self.rows, self.locked, self.tombstones, self.deferred = set(), set(), set(), set()
        self.due = []
        """The values of the entries whose undo window is over."""
        self.awaiting_approval = []
        self.tables = "first"
        self.is_partitioned = False
        self.before = {}
        self.calls = []

    async def _begin(self, method, *arguments):
        self.calls.append((method, *arguments))
        await self.before.get(method, self.before.get("*", lambda: asyncio.sleep(0)))()

    def count(self, method):
        return sum(each[0] == method for each in self.calls)

    def _answer(self, values, tables):
        if tables != self.tables:
            raise RowsUnknownError("the tables were created again")
        if self.rows.intersection(values):
            return Decision(Answer.HELD, Holding(columns=("photos.key",)))
        if self.rows.intersection(each.replace(" ", "+") for each in values):
            return Decision(Answer.HELD, Holding(columns=("photos.key",), is_inexact=True))
        if self.locked.intersection(values):
            return Decision(Answer.BUSY, Holding())
        if self.is_partitioned and not self.tombstones.intersection(values):
            return Decision(Answer.FREE, Holding(), may_have_lost_row=True)
        return Decision(Answer.FREE, Holding())

    async def identify_tables(self):
        await self._begin("identify_tables")
        return self.tables

    async def look_up(self, values):
        await self._begin("look_up", values)
        return {each: self._answer([each], self.tables).holding for each in values}

    async def look_ahead(self, within_ms):
        return EndingValues(self.due, self.awaiting_approval)

    async def sample(self, count):
        await self._begin("sample")
        return sorted(self.rows)[:count]

    async def ask(self, files, tables, erased=()):
        await self._begin("ask", files)
        return [self._answer(each, tables) for each in files]

    async def decide(self, files, tables, may_commit, recent, erased):
        await self._begin("decide", files)
        decisions = [self._answer(each, tables) for each in files]
        for at, values in enumerate(files):
            if decisions[at].may_have_lost_row and set(recent).intersection(values):
                decisions[at] = Decision(Answer.BUSY, Holding(), may_have_lost_row=True)
        if not may_commit():
            raise RowsUnknownError("nothing was committed")
        for values, decision in zip(files, decisions, strict=True):
            if decision.answer is Answer.FREE:
                self.tombstones.update(values)
        return decisions

    async def review(self):
        await self._begin("review")
        return Review(len(self.due), None)

    async def take_due(self, count, tables):
        await self._begin("take_due")
        return [Drop(each, (1,)) for each in self.due if each not in self.deferred][:count]

    async def defer(self, drops, wait_ms):
        self.deferred.update(each.value for each in drops)

    async def remove(self, drops):
        await self._begin("remove")
        removed = {each.value for each in drops}
        self.due = [each for each in self.due if each not in removed]


class RowsHandler(ProbeHandler):
    def __init__(self, *databases):
        super().__init__()
        self.declarations = [each.declaration for each in databases]
        self.row_databases = {each.declaration.name: each for each in databases}


class Bucket(Handler):
    """Has the targets of an `s3` handler, and notes what it deletes."""

    scheme: ClassVar[str] = "s3"

    def __init__(self, store="store", prefix=""):
        self.store, self.prefix = store, prefix
        self.deleted = []

    def list_temporary_roots(self):
        return [TemporaryRoot(location="s3://media", parameters={"bucket": "media"}, prefix=self.prefix)]

    def canonical_target(self, parameters):
        return parse_location(parameters, {"media": [self.prefix or "*"]}).target(self.store)

    async def clean(self, call):
        self.deleted.append(dict(call.parameters))
        return CleanupResult.done()


def register(name, handler, **settings):
    return Registered(HandlerSettings(name=name, kind=name, options={}, **settings), handler, built_in=True)


def register_files(root, name="file", **options):
    settings = HandlerSettings(
        name=name, kind="file", options={"roots": [str(root)], "directories": True, "trash": "0s", **options}
    )
    return build_registry([settings], run_blocking=run_blocking).handlers[0]


class Stage(Leader):
    """Nothing runs in the background but the executor. It is also its own `Gateway`."""

    def __init__(self, handlers, driver, slots):
        super().__init__(HandlerRegistry(handlers), driver)
        self.errors = []
        self.leads = True
        self.ledger.is_leading = lambda: self.leads
        self.places = Places(self.registry, self.machine)
        watches = Watches(self.places, self.ledger, self.registry)
        self.draw_id = map("request-{}".format, itertools.count()).__next__
        self.references = NodeReferences(
            watches,
            registry=self.registry,
            machine=self.machine,
            ledger=self.ledger,
            gateway=self,
            leads=lambda: self.leads,
            has_caught_up=lambda: True,
            run_blocking=run_blocking,
        )
        self.executor = CleanupExecutor(
            node_id="n1",
            ledger=self.ledger,
            registry=self.registry,
            settings=ExecutorSettings(slots_max=slots, rest_ms=1),
            monotonic_ns=loop_clock(),
            random=Random(1),
            on_fatal=self.errors.append,
            watches=watches,
        )

    def entered_ms(self):
        return self.machine.clock_ms

    async def submit(self, operations, *, timeout_s):
        return self.ledger.apply(*operations)

    def visit(self, cleanup, *, has_hold=False):
        """Protect a resource's file through a guest, with the lease "lease", or else with a hold."""
        asked = AcquireLease(self.machine.clock_ms, "default", "", "lease", "guest", "reader", DAY_MS)
        self.driver.one(replace(asked, cleanup=cleanup, only_protects=True))
        if has_hold:
            self.driver.one(self.driver.holding("guest"))
            self.driver.release("lease")

    def orphan(self, file, *later, name=None):
        """Create a file, and lease and release it. `later` has further cleanups."""
        file.parent.mkdir(parents=True, exist_ok=True)
        if not file.exists():
            file.touch()
        self.use(("file", {"path": str(file)}), *later, resource=name or file.name)
        return file

    async def clean(self, after_ms=GRACE_MS):
        """Let cluster time pass, and run the cleanups that are then due."""
        self.ledger.advance(after_ms)
        await self.executor.run_until_idle()

    async def replace_handler(self, name, handler):
        async def no_check():
            pass

        others = [each for each in self.registry.handlers if each.settings.name != name]
        await self.registry.replace_handlers(
            HandlerRegistry([*others, register(name, handler)]), no_check, renew=[name]
        )

    def why_it_waits(self, name):
        return self.machine.handler_answer(self.find(name)).because


@asynccontextmanager
async def staged(*handlers, driver=None, slots=64, record=True):
    stage = Stage(handlers, driver or MachineDriver().begin(cleanup=CleanupSettings()), slots)
    await stage.registry.start()
    if record:
        await stage.references.catch_up()
    stage.executor.started_leading(1)
    try:
        yield stage
    finally:
        await stage.executor.stop()
        await stage.registry.stop()
    assert stage.errors == []
