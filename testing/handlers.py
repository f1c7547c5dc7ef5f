"""The cleanup handlers of a test cluster: those that the test has set up, and a stub for every other name."""

import asyncio
from abc import abstractmethod
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import ClassVar, override
from urllib.parse import quote

import msgspec

from garbagetruck.base.files import path_exists
from garbagetruck.base.object_stores import OBJECT_STORES, ObjectStore
from garbagetruck.base.roots import ID_FILE, TemporaryRoot
from garbagetruck.base.traces import Traces
from garbagetruck.cluster.cleanup.registry import HandlerRegistry, Registered
from garbagetruck.cluster.cleanup.workers.assignment import convert_worker_answer
from garbagetruck.cluster.cleanup.workers.handler import WorkerHandler
from garbagetruck.cluster.handlers.erasing import TraceFinder, TraceListing
from garbagetruck.cluster.handlers.interface import (
    ABSENT,
    NOT_OBSERVED,
    CleanupCall,
    CleanupResult,
    Handler,
    Keep,
    Verdict,
)
from garbagetruck.cluster.handlers.observations import Observation
from garbagetruck.cluster.handlers.settings import (
    ATTEMPT_TIMEOUT_MS_MAX,
    HandlerSettings,
    HandlerSettingsError,
    read_options,
)
from garbagetruck.cluster.machine.records import WORKER_SCHEME, worker_prefix
from garbagetruck.cluster.machine.state.indexes import parent_paths
from garbagetruck.survey.places.interface import PlaceStore
from garbagetruck.testing.buckets import ImaginedBucket, Objects
from garbagetruck.testing.messages import FUNCTION, Call
from garbagetruck.v1 import worker_pb2

RECORDER = "recorder"
"""The `kind` of the stub that stands in for a handler that the test has not set up."""
PATH_PARAMETERS = ("path", "key", "prefix")

CallTest = Callable[[Call], Awaitable[bytes]]


class Recorder(Handler):
    """A stub handler whose cleanups succeed without deleting anything.

    Its targets have the same form as those of a `worker` handler, so that a function or a worker can replace it at any
    time. As with real handlers, equal parameters mean the same target, and a path contains the paths below it.
    """

    scheme: ClassVar[str] = WORKER_SCHEME

    def __init__(self, name: str, *roots: TemporaryRoot) -> None:
        self.name = name
        self.roots = [*roots]
        self._gone: set[str] = set()

    @override
    def list_temporary_roots(self) -> Sequence[TemporaryRoot]:
        return self.roots

    @override
    def canonical_target(self, parameters: Mapping[str, str]) -> str:
        others = dict(parameters)
        path = next((others.pop(key) for key in PATH_PARAMETERS if key in others), "")
        segments = [f"{quote(key, safe='')}={quote(value, safe='')}" for key, value in sorted(others.items())]
        parts = [each for each in path.split("/") if each not in ("", ".")]
        segments += ["%2E%2E" if each == ".." else each for each in parts]
        return worker_prefix(self.name) + ("/".join(segments) or "=")

    @override
    async def observe(self, parameters: Mapping[str, str]) -> str:
        """Report a target as absent if it or a folder above it was cleaned, so that `use` raises `Gone` for it."""
        target = self.canonical_target(parameters)
        return NOT_OBSERVED if self._gone.isdisjoint((target, *parent_paths(target))) else ABSENT

    def has_target(self, parameters: Mapping[str, str]) -> bool:
        """Return True only for a file that is in one of the stub's folders. Everything else counts as new."""
        path = parameters.get("path", "")
        return bool(path) and any(path_exists(Path(root.location, path)) for root in self.roots)

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        self._gone.add(call.target)
        return CleanupResult.done()


class StoreStub(Recorder):
    """A stub in whose roots a place can lie. Implements `HoldsPlaces`."""

    @abstractmethod
    def describe_place(self, root: Mapping[str, str], folder: str) -> Callable[[], PlaceStore]: ...

    @abstractmethod
    async def bring_back(self, parameters: Mapping[str, str], handle: str, may_proceed: Callable[[], bool]) -> bool: ...

    @abstractmethod
    def note_deletion(self, call: CleanupCall) -> None:
        """Learn that the test's function has run this cleanup in place of the stub."""


class Buckets(StoreStub):
    """The stub for an object store. It stores nothing, so `erase` finds only objects that the cluster has recorded."""

    def __init__(self, store: ObjectStore) -> None:
        super().__init__(store.kind, TemporaryRoot(location=store.any_bucket, parameters={}))
        self._objects = Objects()

    async def find_traces(self, parameters: Mapping[str, str], namespace: str) -> Traces:  # noqa: ARG002
        return self._objects.find_traces(self.canonical_target(parameters))

    async def list_traces(self, parameters: Mapping[str, str], namespace: str, limit: int) -> Mapping[str, Traces]:  # noqa: ARG002
        listing = TraceListing(limit)
        listing.extend(self._objects.list_below(self.canonical_target(parameters)))
        return listing.traces

    @override
    async def observe(self, parameters: Mapping[str, str]) -> str:
        if file := self._objects.present.get(self.canonical_target(parameters)):
            return Observation(NOT_OBSERVED, sighted=(file.size, file.version)).to_text()
        return await super().observe(parameters)

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        self.note_deletion(call)
        return CleanupResult.done()

    @override
    def note_deletion(self, call: CleanupCall) -> None:
        self._gone.add(call.target)
        self._objects.delete(call.target, keeps_copy=not call.is_final)

    @override
    def describe_place(self, root: Mapping[str, str], folder: str) -> Callable[[], PlaceStore]:
        return ImaginedBucket(self._objects, self.canonical_target({**root, "key": folder}))

    @override
    async def bring_back(self, parameters: Mapping[str, str], handle: str, may_proceed: Callable[[], bool]) -> bool:
        return self._objects.bring_back(handle)


class FunctionOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    may_keep: bool = False


class FunctionHandler(Recorder):
    """A handler that passes each cleanup to a function in the test's process.

    Bad options raise `HandlerSettingsError`.
    """

    def __init__(self, settings: HandlerSettings, call_test: CallTest) -> None:
        super().__init__(settings.name)
        self._options = read_options(settings.name, settings.options, FunctionOptions)
        self._call_function_in_test_process = call_test

    @override
    def may_keep(self, parameters: Mapping[str, str]) -> bool:
        return self._options.may_keep

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        copied_fields = (
            "namespace",
            "resource",
            "generation",
            "fencing_token",
            "idempotency_key",
            "attempt",
            "cluster_id",
            "is_final",
        )
        fields = {name: getattr(call, name) for name in copied_fields}
        fields |= {"path": call.parameters.get("path", ""), "parameters": dict(call.parameters), "erase": call.erase}
        answer = worker_pb2.TaskAnswer.FromString(await self._call_function_in_test_process(Call(self.name, fields)))
        if answer.outcome == worker_pb2.TASK_OUTCOME_KEEP:
            raise Keep(answer.reason)
        result = convert_worker_answer(answer, answer.reason)
        if result.verdict in (Verdict.DONE, Verdict.ALREADY_GONE):
            self._gone.add(call.target)
        return result


class FunctionInStore(FunctionHandler):
    """A function that replaces the stub for files or for an object store. Surveys go on seeing the stub's store."""

    def __init__(self, settings: HandlerSettings, call_test: CallTest, stub: StoreStub) -> None:
        super().__init__(settings, call_test)
        self._stub = stub
        self.describe_place = stub.describe_place
        self.bring_back = stub.bring_back

    @override
    def canonical_target(self, parameters: Mapping[str, str]) -> str:
        return self._stub.canonical_target(parameters)

    @override
    async def observe(self, parameters: Mapping[str, str]) -> str:
        return await self._stub.observe(parameters)

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        result = await super().clean(call)
        if call.target in self._gone:
            self._gone.remove(call.target)
            self._stub.note_deletion(call)
        return result


class AnyHandlers(HandlerRegistry):
    """A handler registry that accepts every name, and registers a stub for a name that is unknown.

    The stubs for `file` and for each object store have roots for `temp_file`. Those roots still work if a function
    replaces the stub.
    """

    def __init__(self, files: StoreStub) -> None:
        super().__init__(())
        self._stand_ins = {"file": files} | {each.kind: Buckets(each) for each in OBJECT_STORES}

    @property
    @override
    def handlers(self) -> tuple[Registered, ...]:
        """The handlers among whose root folders the API looks up a path.

        A stub handler is omitted if the test has set up a real handler with the stub's name or kind.
        """
        real = [each for each in super().handlers if not isinstance(each.handler, Recorder)]
        taken = {each.settings.name for each in real} | {each.settings.kind for each in real}
        return (*real, *(_build_stub_registration(each) for name, each in self._stand_ins.items() if name not in taken))

    @override
    def canonical_target(self, name: str, parameters: Mapping[str, str]) -> str:
        if name and self.find(name) is None:
            self._add(_build_stub_registration(self._stand_ins.get(name) or Recorder(name)))
        return super().canonical_target(name, parameters)

    @override
    def find_trace_finder(self, name: str) -> TraceFinder | None:
        """Also offer the stubs for files and buckets. A function that replaces a stub has that stub's store."""
        known = self.find(name)
        if known is not None and known.built_in:
            return super().find_trace_finder(name)
        handler: object = self._stand_ins.get(name)
        if known is not None and not isinstance(known.handler, Recorder):
            handler = known.handler
        return handler if isinstance(handler, TraceFinder) else None

    def register_worker_handler(self, name: str, *, per_host: bool) -> None:
        """Register `name` as a handler of the kind `worker`, unless the test has already set that handler up."""
        known = self.find(name)
        if known is None or known.settings.kind == RECORDER:
            settings = HandlerSettings(name=name, kind="worker", options={"per_host": per_host})
            self._add(Registered(settings, WorkerHandler(settings.options, name), built_in=True))

    def build_function_registration(self, settings: HandlerSettings, call_test: CallTest) -> Registered:
        """Return the registration of a handler that calls the test's function.

        Its attempts run one at a time. By default they get the longest possible timeout, so that a breakpoint does not
        fail them.
        """
        assert settings.kind == FUNCTION
        timeout_ms = settings.attempt_timeout_ms or ATTEMPT_TIMEOUT_MS_MAX
        limits = replace(settings, slots_max=1, attempt_timeout_ms=timeout_ms)
        if stub := self._stand_ins.get(settings.name):
            return Registered(limits, FunctionInStore(settings, call_test, stub))
        return Registered(limits, FunctionHandler(settings, call_test))

    def _add(self, registered: Registered) -> None:
        self._handlers[registered.settings.name] = registered
        self.on_enabled()

    async def add_or_replace(self, given: list[Registered]) -> None:
        """Add these handlers, replacing any that have the same names.

        Raise `HandlerSettingsError` if one cannot start.
        """

        async def no_check() -> None:
            pass

        new_kinds = {each.settings.kind for each in given} - {each.settings.kind for each in self.handlers}
        if "file" in new_kinds:
            # Remove the id files from the stub handler's root folders. Otherwise clients would mistake those folders
            # for the roots of another cluster.
            for root in self._stand_ins["file"].roots:
                Path(root.location, ID_FILE).unlink(missing_ok=True)  # noqa: ASYNC240 - the test waits anyway
        before = self._handlers.copy()
        after = before | {each.settings.name: each for each in given}
        await self.replace_handlers(HandlerRegistry([*after.values()]), no_check)
        if self._start_tasks:
            await asyncio.wait(self._start_tasks.values())
        for name, reason in dict(self.disabled).items():
            await self.replace_handlers(HandlerRegistry([self._handlers[each] for each in before]), no_check)
            raise HandlerSettingsError(name, "", f"the handler cannot start: {reason}", "correct its options")


def _build_stub_registration(handler: Recorder) -> Registered:
    return Registered(HandlerSettings(name=handler.name, kind=RECORDER, options={}), handler)
