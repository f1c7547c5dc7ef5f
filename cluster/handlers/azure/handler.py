"""The `azure` handler. An attempt deletes a blob only if it still has the ETag that the claim committed (I1, I5).

Azure gives a blob a new ETag at every write, even of the same bytes, so no embargo is needed.

This module passes the node's calls to a thread of their own, and does not use Azure's library directly.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import TYPE_CHECKING, ClassVar, override

from garbagetruck.base.object_stores import AZURE
from garbagetruck.base.roots import TemporaryRoot
from garbagetruck.base.traces import Traces
from garbagetruck.cluster.handlers import AttemptError, convert_import_errors
from garbagetruck.cluster.handlers.azure.account import Account
from garbagetruck.cluster.handlers.azure.checks import PROBE_NAME, examine_containers, probe_containers, reach_account
from garbagetruck.cluster.handlers.azure.cleaner import Cleaner
from garbagetruck.cluster.handlers.azure.contents import Contents
from garbagetruck.cluster.handlers.azure.errors import AzureError
from garbagetruck.cluster.handlers.azure.neighbours import Neighbours
from garbagetruck.cluster.handlers.azure.options import parse_location
from garbagetruck.cluster.handlers.azure.place_client import open_place
from garbagetruck.cluster.handlers.azure.undo import Undo
from garbagetruck.cluster.handlers.buckets import Buckets, Location, list_roots, to_key_prefix, wait_for_undo
from garbagetruck.cluster.handlers.examining import ExaminingHandler, Findings
from garbagetruck.cluster.handlers.groups import (
    GroupHandler,
    OnAnswer,
    clean_if_permitted,
    run_in_two_phases,
)
from garbagetruck.cluster.handlers.interface import (
    ABSENT,
    CleanupCall,
    CleanupResult,
    InvalidParametersError,
    ObservationError,
    Store,
)
from garbagetruck.cluster.handlers.loop_thread import LoopThread
from garbagetruck.cluster.handlers.observations import InspectingHandler, Observation, ObserveCall
from garbagetruck.cluster.handlers.references import NotBroughtBackError, PlaceCall
lazy from garbagetruck.survey.places.interface import PlaceStore

if TYPE_CHECKING:
    from garbagetruck.cluster.handlers.azure.connection import Connection

REACH_EVERY_S = 10.0
"""How often each node checks that the account answers. Azure charges for each request."""
OBSERVED_TOGETHER_S = 1.0
"""How long an identity waits for the rest of its group, so that they share a log entry and a request that deletes."""
CLEANED_TOGETHER_S = 0.1
"""How long a result waits for the rest of its group, so that the next cleanups start as a group, too."""


class AzureHandler(GroupHandler, InspectingHandler, ExaminingHandler):
    """A cleanup handler that deletes blobs from the configured containers of one storage account."""

    scheme: ClassVar[str] = AZURE.scheme

    _connection: Connection
    _cleaner: Cleaner
    _neighbours: Neighbours
    _undo: Undo

    def __init__(self, name: str, account: Account, containers: Buckets) -> None:
        self._name = name
        self._account = account
        self._containers = containers
        self._stores = tuple(
            Store(each, f"{self._account.place}/{each}", AZURE.spell_target(self._account.name, each))
            for each in sorted(containers)
        )
        self._thread: LoopThread | None = None
        self._opened = AsyncExitStack()
        self._next_reach_s = 0.0

    @override
    def canonical_target(self, parameters: Mapping[str, str]) -> str:
        location = parse_location(parameters, self._containers)
        return AZURE.spell_target(self._account.name, location.bucket, location.key)

    @override
    def list_stores(self) -> Sequence[Store]:
        return self._stores

    @override
    def list_temporary_roots(self) -> Sequence[TemporaryRoot]:
        return list_roots(AZURE, self._containers)

    @override
    def examine(self) -> Findings:
        """Test each configured prefix. This blocks, and must not be called from an event loop."""

        async def connect_and_examine() -> Findings:
            async with self._create_connection() as connection:
                return await examine_containers(connection, self._containers)

        try:
            return asyncio.run(connect_and_examine())
        except AttemptError as error:
            return Findings(problems=[str(error)])

    @override
    async def start(self) -> None:
        self._thread = LoopThread(f"handler-{self._name}")
        try:
            await self._run(self._open)
        except BaseException:
            await self.stop()
            raise

    @override
    async def probe(self) -> None:
        await self._run(partial(probe_containers, self._connection, self._containers))

    @override
    async def identify_stores(self) -> Mapping[str, str]:
        """Check that the account is reachable. Return no store ids, because containers have none."""
        if time.monotonic() >= self._next_reach_s:
            await self._run(partial(reach_account, self._connection, self._containers))
            self._next_reach_s = time.monotonic() + REACH_EVERY_S
        return {}

    @override
    async def stop(self) -> None:
        thread = self._thread
        self._thread = None
        if thread is not None:
            try:
                await thread.run(self._opened.aclose)
            finally:
                await thread.stop()

    @override
    async def inspect_target(self, call: ObserveCall) -> Observation:
        location = parse_location(call.parameters, self._containers)
        try:
            if call.is_final:
                has_existed = partial(_ask_on_loop, asyncio.get_running_loop(), call.has_existed)
                return await self._run(partial(self._cleaner.observe_erasure, location, has_existed))
            return await self._run(partial(self._cleaner.observe, location))
        except AzureError as error:
            raise error.to_observation_failure() from error

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        location = parse_location(call.parameters, self._containers)
        if isinstance(call, PlaceCall) and call.needs_undo and call.identity != ABSENT:
            try:
                problem = await self._run(partial(self._undo.find_problem, self._locate_probe(location)))
            except AzureError as error:
                return error.to_untouched_result()
            if problem:
                return wait_for_undo(problem)
        return await self._run(partial(self._cleaner.clean, location, call))

    @override
    async def observe_all(self, calls: Sequence[ObserveCall], answer: OnAnswer) -> None:
        locations = [self._locate_if_ordinary(call) for call in calls]
        found = await self._run(partial(self._neighbours.find, filter(None, locations)))

        async def observe(call: ObserveCall, location: Location | None) -> Observation:
            if location is not None and location in found:
                return Contents(location, (found[location],)).observe()
            return await self.inspect_target(call)

        await _answer_together(map(observe, calls, locations, strict=True), OBSERVED_TOGETHER_S, answer)

    @override
    async def clean_all(self, calls: Sequence[CleanupCall], answer: OnAnswer) -> None:
        await _answer_together((clean_if_permitted(self, each) for each in calls), CLEANED_TOGETHER_S, answer)

    async def find_traces(self, parameters: Mapping[str, str], namespace: str) -> Traces:
        """Return what an erasure of this target would find: see `TraceFinder`."""
        del namespace  # a container has no trash, and its blobs do not tell their namespace
        location = parse_location(parameters, self._containers)
        return await self._search(lambda: self._cleaner.find_traces(location))

    async def list_traces(self, parameters: Mapping[str, str], namespace: str, limit: int) -> Mapping[str, Traces]:
        """Return what the container has below a prefix: see `TraceFinder`."""
        del namespace
        location = parse_location(parameters, self._containers)
        return await self._search(lambda: self._cleaner.list_traces(location, limit))

    async def _search[ResultT](self, search: Callable[[], Awaitable[ResultT]]) -> ResultT:
        if self._thread is None:
            raise ObservationError("the handler has not started")
        try:
            return await self._run(search)
        except AzureError as error:
            raise ObservationError(str(error), retryable=error.retryable, of_target=error.of_target) from error

    def describe_place(self, root: Mapping[str, str], folder: str) -> Callable[[], PlaceStore]:
        """See `HoldsPlaces`."""
        return partial(open_place, self._account, root["container"], folder)

    async def bring_back(self, parameters: Mapping[str, str], handle: str, may_proceed: Callable[[], bool]) -> bool:
        """See `HoldsPlaces`."""
        location = parse_location(parameters, self._containers)
        if self._thread is None:
            raise NotBroughtBackError("the handler has not started")
        try:
            return await self._run(partial(self._undo.bring_back, location, handle, may_proceed))
        except AzureError as error:
            raise NotBroughtBackError(str(error)) from error

    def _locate_probe(self, location: Location) -> Location:
        """Return the key with which cleanups test the undo, in the configured prefix that has this location."""
        prefixes = map(to_key_prefix, self._containers[location.bucket])
        return Location(location.bucket, f"{next(filter(location.key.startswith, prefixes))}{PROBE_NAME}-cleanup")

    def _locate_if_ordinary(self, call: ObserveCall) -> Location | None:
        """Return a cleanup's location, or None if it is an erasure or is invalid. Then it is observed alone."""
        if call.is_final:
            return None
        try:
            return parse_location(call.parameters, self._containers)
        except InvalidParametersError:
            return None

    async def _run[ResultT](self, work: Callable[[], Awaitable[ResultT]]) -> ResultT:
        assert self._thread is not None, "the handler must have been started"
        return await self._thread.run(work)

    async def _open(self) -> None:
        self._connection = await self._opened.enter_async_context(self._create_connection())
        self._cleaner = Cleaner(self._connection)
        self._neighbours = Neighbours(self._connection)
        self._undo = Undo(self._connection)

    def _create_connection(self) -> Connection:
        with convert_import_errors():
            from garbagetruck.cluster.handlers.azure.connection import Connection
        return Connection(self._account, self._containers)


async def _answer_together(calls: Iterable[Coroutine[None, None, object]], wait_s: float, answer: OnAnswer) -> None:
    """Run the calls, and pass their results on when all have ended, or else every `wait_s`."""
    await run_in_two_phases(calls, lambda _, ended: ended, wait_s, answer)


async def _ask_on_loop(loop: asyncio.AbstractEventLoop, ask: Callable[[], bool]) -> bool:
    """Call `ask` on the node's loop, because only that loop may read the cluster's state."""

    async def call() -> bool:
        return ask()

    return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(call(), loop))
