"""A leader with a real machine and a real `file` handler, whose rows are in memory."""

import asyncio
from contextlib import asynccontextmanager
from functools import partial
from random import Random
from typing import ClassVar
from uuid import uuid4

from garbagetruck.base.references import Declaration
from garbagetruck.base.roots import TemporaryRoot
from garbagetruck.base.units import HOUR_MS
from garbagetruck.cluster.cleanup.executor import CleanupExecutor
from garbagetruck.cluster.cleanup.references.child import run_here
from garbagetruck.cluster.cleanup.references.service import NodeReferences
from garbagetruck.cluster.cleanup.registry import HandlerRegistry, Registered, build_registry
from garbagetruck.cluster.config.executor import ExecutorSettings
from garbagetruck.cluster.handlers.interface import CleanupResult, Handler
from garbagetruck.cluster.handlers.s3.options import parse_location
from garbagetruck.cluster.handlers.settings import HandlerSettings
from garbagetruck.cluster.machine.records import CleanupSettings, Resource
from garbagetruck.survey.errors import Failure, SurveyError
from tests.integration.cleanup.one_leader import Leader
from tests.integration.clock import loop_clock
from tests.support.machine_driver import MachineDriver
from tests.unit.cleanup.fakes import ProbeHandler
from tests.unit.survey.rounds import Store, Tables

GRACE_MS = 2_001
WINDOW_MS = HOUR_MS
SURVEY_EVERY_MS = WINDOW_MS // 4


def run_blocking(call):
    return asyncio.get_running_loop().run_in_executor(None, call)


def declare(place, *, handler="app", name="photos", **options):
    usual = {"columns": ("photos.key",), "undo_window_ms": WINDOW_MS}
    return Declaration(handler=handler, name=name, place=f"{place}/", **usual | options)


class Database(Tables):
    is_down = False

    def __init__(self):
        super().__init__({"photos.key": [], "pages.body": []})
        self.keys = self["photos.key"]
        self.connections = 0

    def connect(self):
        self.connections += 1
        if self.is_down:
            raise SurveyError(Failure.UNREACHABLE, "the database is down", "start it")
        return self

    def close(self):
        pass


class RowsHandler(ProbeHandler):
    def __init__(self, *declarations, database=None):
        super().__init__()
        self.declarations = declarations
        self._database = database or Database()

    def describe_database(self):
        return self._database.connect


class ObjectStore(Store):
    def close(self):
        pass


class Bucket(Handler):
    """Has the targets of an `s3` handler, and notes what it deletes. It cannot tell which version an object has."""

    scheme: ClassVar[str] = "s3"

    def __init__(self, store="store", prefix=""):
        self.store = store
        self.prefix = prefix
        self.objects = ObjectStore()
        self.deleted = []

    def list_temporary_roots(self):
        return [TemporaryRoot(location="s3://media", parameters={"bucket": "media"}, prefix=self.prefix)]

    def canonical_target(self, parameters):
        return parse_location(parameters, {"media": [self.prefix or "*"]}).target(self.store)

    def describe_place(self, root, folder):
        return lambda: self.objects

    async def bring_back(self, parameters, handle, may_proceed):
        return False

    async def clean(self, call):
        self.deleted.append(dict(call.parameters))
        return CleanupResult.done()


def register(name, handler, **settings):
    return Registered(HandlerSettings(name=name, kind=name, options={}, **settings), handler, built_in=True)


def register_files(root, name="file", **options):
    settings = HandlerSettings(name=name, kind="file", options={"roots": [str(root)], "directories": True, **options})
    return build_registry([settings], run_blocking=run_blocking).handlers[0]


def declaring(place, database=None, handler="app", **options):
    return register(handler, RowsHandler(declare(place, handler=handler, **options), database=database))


class Stage(Leader):
    """Nothing runs in the background but the executor. `after_job` is called before the result of a job is used."""

    def __init__(self, handlers, driver):
        super().__init__(HandlerRegistry(handlers), driver)
        self.errors = []
        self.leads = True
        self.slept_ns = 0
        self.after_job = lambda: None
        self.ledger.is_leading = lambda: self.leads
        self.ledger.is_paused = lambda _: self.machine.cleanups_paused
        self.references = NodeReferences(
            registry=self.registry,
            machine=self.machine,
            ledger=self.ledger,
            submit=lambda operation: self.ledger.propose([operation]),
            leads=lambda: self.leads,
            has_caught_up=lambda: True,
            run_blocking=run_blocking,
            boottime_ns=lambda: self.slept_ns,
            run_job=self._run_job,
        )
        self.executor = CleanupExecutor(
            node_id="n1",
            ledger=self.ledger,
            registry=self.registry,
            settings=ExecutorSettings(rest_ms=1),
            monotonic_ns=loop_clock(),
            random=Random(1),
            on_fatal=self.errors.append,
            surveyors=self.references.surveyors,
        )

    async def _run_job(self, job):
        result = await run_blocking(partial(run_here, job))
        self.after_job()
        return result

    @property
    def problem(self):
        return self.references.list_places()[0].problem

    def apply(self, operation):
        """Apply an operator's operation, and look at the places as a node does several times a second."""
        (outcome,) = self.ledger.apply(operation)
        self.references.list_surveyors()
        return outcome

    def orphan(self, file, *later, name=None):
        """Create a file, and lease and release it. `later` has further cleanups."""
        self.use(("file", {"path": str(create(file))}), *later, resource=name or file.name)
        return file

    def is_tracked(self, name):
        return isinstance(self.find(str(name)), Resource)

    async def record(self):
        await self.references.follow_links()
        await self.references.record_all()

    async def survey(self):
        for each in self.references.list_surveyors():
            await each.survey(lambda: self.leads)

    async def clean(self, after_ms=GRACE_MS):
        """Let cluster time pass, and run the cleanups that are then due."""
        self.ledger.advance(after_ms)
        await self.executor.run_until_idle()

    async def pass_window(self):
        """Survey before and after an undo window, so that a file without a row is due, and is not yet deleted."""
        await self.survey()
        await self.clean(WINDOW_MS + SURVEY_EVERY_MS)
        await self.survey()

    async def settle(self):
        """Let everything go that can."""
        await self.pass_window()
        await self.clean()

    async def replace_handler(self, name, handler):
        async def no_check():
            pass

        others = [each for each in self.registry.handlers if each.settings.name != name]
        await self.registry.replace_handlers(
            HandlerRegistry([*others, register(name, handler)]), no_check, renew=[name]
        )

    def why_it_waits(self, name):
        return self.machine.handler_answer(self.find(str(name))).because


def create(file):
    file.parent.mkdir(parents=True, exist_ok=True)
    if not file.exists():
        file.touch()
    return file


async def upload(stage, rows, photos, *names):
    """Create files with rows, have them surveyed, and return them. Without a name, the file has a long one."""
    names = names or (uuid4().hex,)
    rows.keys.extend(names)
    files = [create(photos / each) for each in names]
    await stage.survey()
    return files


@asynccontextmanager
async def staged(*handlers, record=True):
    stage = Stage(handlers, MachineDriver().begin(cleanup=CleanupSettings()))
    await stage.registry.start()
    if record:
        await stage.record()
    stage.executor.started_leading(1)
    try:
        yield stage
    finally:
        await stage.executor.stop()
        await stage.registry.stop()
    assert stage.errors == []
