"""The suite itself: it finds each kind of mistake, covers every built-in kind, and runs outside this repository."""

import asyncio
import itertools
import os
import re
import shutil
import subprocess
import sys
import threading
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path

import pytest

from garbagetruck.cluster.cleanup.registry import build_registry
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.groups import GroupHandler
from garbagetruck.cluster.handlers.interface import ABSENT, CleanupResult, Handler, Keep, NotYet
from garbagetruck.cluster.handlers.observations import InspectingHandler, Observation
from garbagetruck.cluster.handlers.settings import HandlerSettings, HandlerSettingsError
from garbagetruck.testing.conformance import HandlerTests, Rig, cases
from garbagetruck.testing.conformance.rules import Rule
from tests.architecture.checkout import ROOT
from tests.contract.handlers.rigs import Gate

CASES = [name.removeprefix("test_") for name in vars(HandlerTests) if name.startswith("test_")]


class MemoryRig(Rig):
    """A store that gives each thing a new version, and deletes on condition of a version."""

    def __init__(self, handler_class):
        self._handler_class = handler_class
        self._versions = itertools.count(1)
        self._lock = threading.Lock()
        self.things = {}
        self.error = None
        self.gate = Gate()

    def find_version(self, name):
        if isinstance(self.error, ConnectionError):
            raise self.error
        return self.things.get(name, (ABSENT,))[0]

    def delete(self, name, version=None):
        """Return the store's answer: deleted, missing or changed."""
        self.gate.pass_through()
        if self.error:
            raise self.error
        with self._lock:
            found = self.find_version(name)
            if found == ABSENT:
                return "missing"
            if version not in (None, found):
                return "changed"
            del self.things[name]
            return "deleted"

    def create_handler(self):
        return self._handler_class(self)

    def parameters(self, name):
        return {"name": name}

    def write(self, name, content, fencing_token):
        with self._lock:
            self.things[name] = (str(next(self._versions)), content)

    def read(self, name):
        return self.things.get(name, (ABSENT, None))[1]

    @contextmanager
    def _failing(self, error):
        self.error = error
        yield
        self.error = None

    def deny(self):
        return self._failing(PermissionError())

    def outage(self):
        return self._failing(ConnectionRefusedError())

    def hold_deletion(self):
        return self.gate.holding_next()


class Correct(Handler):
    scheme = "memory"

    def __init__(self, store):
        self.store = store

    def canonical_target(self, parameters):
        return f"memory:/{parameters['name']}"

    async def observe(self, parameters):
        return self.store.find_version(parameters["name"])

    async def clean(self, call):
        if not call.may_proceed():
            return CleanupResult.failed("stopped", untouched=True)
        return await self.delete(call)

    async def delete(self, call):
        match await asyncio.to_thread(self.send, call.parameters["name"], call):
            case "deleted":
                return CleanupResult.done()
            case "missing":
                return CleanupResult.already_gone()
            case _:
                return CleanupResult.failed("changed", untouched=True)

    def send(self, name, call):
        return self.store.delete(name, call.identity)


class DeletesByPrefix(Correct):
    def send(self, name, call):
        answer = super().send(name, call)
        self.store.things.pop(f"{name}0", None)
        return answer


class SharesTargets(Correct):
    def canonical_target(self, parameters):
        return "memory:/" + parameters["name"].replace("-", "/")


class RepeatsDone(Correct):
    def send(self, name, call):
        answer = super().send(name, call)
        return "deleted" if answer == "missing" and call.first_identity != ABSENT else answer


class FailsIfNeverWritten(Correct):
    def send(self, name, call):
        answer = super().send(name, call)
        if answer == "missing" and call.identity == call.first_identity == ABSENT:
            raise FileNotFoundError(name)
        return answer


class ObservesAgain(Correct):
    def fences(self, parameters):
        return False

    def send(self, name, call):
        return self.store.delete(name, self.store.find_version(name))


class ComparesOnlyLocally(Correct):
    def send(self, name, call):
        return self.store.delete(name) if self.store.find_version(name) in (ABSENT, call.identity) else "changed"


class AdmitsNoFence(ComparesOnlyLocally):
    def fences(self, parameters):
        return False


class TakesDenialForGone(Correct):
    def send(self, name, call):
        with suppress(PermissionError):
            return super().send(name, call)
        return "missing"


class TakesOutageForDone(Correct):
    def send(self, name, call):
        with suppress(ConnectionError):
            return super().send(name, call)
        return "deleted"


class TakesOutageForAbsence(Correct):
    async def observe(self, parameters):
        with suppress(ConnectionError):
            return await super().observe(parameters)
        return ABSENT


class GivesUpInOutage(Correct):
    async def delete(self, call):
        with suppress(ConnectionError):
            return await super().delete(call)
        return CleanupResult.failed("down", retryable=False)


class PostponesInClean(Correct):
    async def delete(self, call):
        with suppress(ConnectionError):
            return await super().delete(call)
        raise NotYet("down")


class KeepsIfDenied(Correct):
    async def delete(self, call):
        with suppress(PermissionError):
            return await super().delete(call)
        raise Keep("protected")


class KeepsInOutage(Correct):
    async def observe(self, parameters):
        with suppress(ConnectionError):
            return await super().observe(parameters)
        raise Keep("cannot tell")


class NeverReconnects(Correct):
    is_broken = False

    async def delete(self, call):
        if not self.is_broken:
            with suppress(ConnectionError):
                return await super().delete(call)
        self.is_broken = True
        return CleanupResult.failed("the connection is closed")


class IgnoresMayProceed(Correct):
    async def clean(self, call):
        return await self.delete(call)


class CallsTimeoutUntouched(Correct):
    async def delete(self, call):
        with suppress(asyncio.CancelledError):
            return await super().delete(call)
        return CleanupResult.failed("timed out", untouched=True)


class IgnoresCancellation(Correct):
    async def delete(self, call):
        deleting = asyncio.create_task(super().delete(call))
        with suppress(asyncio.CancelledError):
            await asyncio.shield(deleting)
        return await deleting


MISTAKES = [
    (SharesTargets, "cleanup_deletes_only_its_target", Rule.TARGETS),
    (RepeatsDone, "repeated_cleanup", Rule.ALREADY_GONE),
    (FailsIfNeverWritten, "missing_target", Rule.ALREADY_GONE),
    (ObservesAgain, "replaced_target", Rule.REPLACED),
    (ComparesOnlyLocally, "late_request", Rule.FENCES),
    (TakesDenialForGone, "denied_right", Rule.ALREADY_GONE),
    (TakesOutageForDone, "store_is_down", Rule.DONE),
    (TakesOutageForAbsence, "store_is_down", Rule.ABSENT),
    (GivesUpInOutage, "store_is_down", Rule.RETRYABLE),
    (PostponesInClean, "store_is_down", Rule.NOT_YET),
    (KeepsIfDenied, "denied_right", Rule.KEEP),
    (KeepsInOutage, "store_is_down", Rule.KEEP),
    (NeverReconnects, "store_is_down", Rule.WORKS),
    (IgnoresMayProceed, "stopped_attempt_deletes_nothing", Rule.MAY_PROCEED),
    (CallsTimeoutUntouched, "unanswered_request", Rule.UNTOUCHED),
    (IgnoresCancellation, "unanswered_request", Rule.DEADLINE),
]
NOTICED_BY_WAITING = (Rule.WORKS, Rule.DEADLINE)


@pytest.fixture(autouse=True)
def short_deadline(monkeypatch):
    monkeypatch.setattr(cases, "FIRST_DEADLINE_S", 0.05)


def run_case(case, rig):
    """The failure's message, or nothing."""
    try:
        getattr(HandlerTests(), f"test_{case}")(rig)
    except pytest.fail.Exception as failure:
        return str(failure)
    return ""


@pytest.mark.parametrize("handler_class", [Correct, AdmitsNoFence])
def test_correct_handler_passes(handler_class):
    assert [failure for case in CASES if (failure := run_case(case, MemoryRig(handler_class)))] == []


@pytest.mark.parametrize(("handler_class", "case", "rule"), MISTAKES, ids=[each.__name__ for each, *_ in MISTAKES])
def test_mistake_fails_only_its_case_and_names_its_rule(handler_class, case, rule):
    rig = MemoryRig(handler_class)
    if rule in NOTICED_BY_WAITING:
        rig.patience_s = 2.0
    assert rule.value in run_case(case, rig)
    others = [each for each in CASES if each != case]
    assert [(each, failure) for each in others if (failure := run_case(each, MemoryRig(handler_class)))] == []


def test_every_case_has_a_mistake():
    assert {case for _, case, _ in MISTAKES} == set(CASES)


@pytest.mark.parametrize("case", CASES)
def test_every_case_notices_a_deleted_neighbour(case):
    assert Rule.ONLY_TARGET.value in run_case(case, MemoryRig(DeletesByPrefix))


@pytest.mark.parametrize(
    ("method", "case"),
    [
        ("deny", "denied_right"),
        ("outage", "store_is_down"),
        ("hold_deletion", "late_request"),
        ("hold_deletion", "unanswered_request"),
    ],
)
def test_fault_without_effect_fails_its_case(method, case):
    rig = MemoryRig(Correct)
    setattr(rig, method, lambda: nullcontext(threading.Event()))
    assert f"The rig's `{method}` does not work" in run_case(case, rig)


def test_rig_that_loses_the_held_request_fails():
    rig = MemoryRig(ComparesOnlyLocally)

    @contextmanager
    def lose_deletion():
        with rig.gate.holding_next() as held:
            yield held
            rig.error = ConnectionResetError()

    rig.hold_deletion = lose_deletion
    assert "The rig's `hold_deletion` does not work" in run_case("late_request", rig)


def test_subclass_of_a_built_in_handler_is_tested_with_its_own_observe():
    class BuiltIn(InspectingHandler, GroupHandler, Correct):
        async def inspect_target(self, call):
            return Observation(await Correct.observe(self, call.parameters))

        async def observe_all(self, calls, answer):
            for position, call in enumerate(calls):
                answer(position, await self.inspect_target(call), None)

        async def clean_all(self, calls, answer):
            for position, call in enumerate(calls):
                answer(position, await self.clean(call), None)

    class PlugIn(BuiltIn):
        async def observe(self, parameters):
            return [await super().observe(parameters)]

    assert not run_case(CASES[0], MemoryRig(BuiltIn))
    assert "`observe` returned [" in run_case(CASES[0], MemoryRig(PlugIn))


def test_every_built_in_kind_has_a_rig():
    with pytest.raises(HandlerSettingsError) as refusal:
        build_registry([HandlerSettings(name="a", kind="unknown", options={})], run_blocking=run_directly)
    built_in = re.fullmatch(r"use one of (.*), or install .*", refusal.value.remedy)[1].split(", ")
    sources = "".join(each.read_text() for each in Path(__file__).parent.glob("*.py"))
    assert set(re.findall(r'(?m)^    kind = "(\w+)"$', sources)) == set(built_in)


def test_example_plug_in_passes_with_plain_pytest(tmp_path):
    folder = shutil.copytree(ROOT / "docs/examples/handlers", tmp_path / "plug-in")
    command = [sys.executable, "-m", "pytest", "-W", "error", f"--basetemp={tmp_path / 'temporary'}"]
    variables = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout
    assert f" {len(CASES)} passed in " in done.stdout


def test_pytest_plug_in_does_not_import_the_suite():
    program = "import sys, garbagetruck.testing.fixtures; sys.exit('garbagetruck.testing.conformance' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)
