"""What a scenario acts on: a cluster under load, faults that are recorded with their proof, and its own checks.

`under` always heals its fault. If the cluster does not recover within `RECOVERY_S_MAX`, that is a finding, not an
error. Everything runs on one loop.
"""

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Never

import grpc.aio

from garbagetruck.chaos.checkers.latency import Latency, latency_of
from garbagetruck.chaos.faults.fault import Fault
from garbagetruck.chaos.history import Attempt, Disturbance, Finding, Gone, Outcome
from garbagetruck.chaos.processes.cluster import Cluster, ClusterFailed
from garbagetruck.chaos.processes.waiting import within
from garbagetruck.chaos.workload.caller import RecordingCaller, RunContext
from garbagetruck.chaos.workload.object_folder import ObjectFolder
from garbagetruck.v1 import cleanup_spec_pb2, namespace_pb2

RECOVERY_S_MAX = 60.0
"""Until when all nodes must serve again after a fault is healed. They take a second or two on an idle machine."""
PROGRESS_S_MAX = 30.0
POLL_S = 0.05
GRACE_MS = 200
RETRY_DELAY_MS_MAX = 1_000
SETUP_TIMEOUT_S = 60.0


class FaultUnavailable(Exception):
    """The fault cannot be injected here; the message says why. It is in the history, without a proof."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """How a scenario is played."""

    seed: int
    duration_s: float
    """The length of a scenario that ends by time."""
    outage_s: float
    """How long one fault lasts, where a scenario does not say it itself."""
    times: int
    """How often a scenario repeats itself, where it ends by number."""
    nodes: int
    clients: int
    size: int
    """The number that the scenario's summary marks with --size."""


class Stage:
    """Everything a scenario may use."""

    def __init__(
        self,
        *,
        cluster: Cluster,
        context: RunContext,
        object_folder: ObjectFolder,
        plan: Plan,
        say: Callable[[str], None],
    ) -> None:
        self.cluster = cluster
        self.context = context
        self.object_folder = object_folder
        self.plan = plan
        self.random = random.Random(f"{plan.seed}/scenario")
        self.caller = RecordingCaller("scenario", context, self.random)
        self._history = context.history
        self._now_ns = context.now_ns
        self._say = say
        self._timed_from_ns = 0
        self._starts_timing = True
        """The next fault begins the time that `check_timing` judges."""

    @asynccontextmanager
    async def under(
        self, fault: Fault, *, recovers: bool = True, recovery_s_max: float = RECOVERY_S_MAX
    ) -> AsyncIterator[None]:
        """Run the body under a fault; then heal it, and wait until the cluster is whole again if it `recovers`.

        When the run is ended meanwhile, nothing is waited for.
        """
        why_not = fault.unavailable(self.cluster)
        if why_not:
            self._record(f"{fault.name} (cannot be had here: {why_not})", self._now_ns(), self._now_ns(), fault)
            raise FaultUnavailable(f"{fault.name}: {why_not}")
        began_ns = self._now_ns()
        if self._starts_timing:
            self._timed_from_ns = began_ns
            self._starts_timing = False
        self._say(fault.name)
        try:
            await fault.inject(self.cluster)
            yield
        except asyncio.CancelledError:
            recovers = False  # who ends the run wants to see no more of it
            raise
        finally:
            healed_ns = self._now_ns()
            await fault.heal(self.cluster)
            try:
                if recovers:
                    await self._recover(fault, recovery_s_max)
            finally:
                self._record(fault.name, began_ns, healed_ns, fault)

    async def during(self, fault: Fault, seconds: float, *, recovers: bool = True) -> None:
        """Let a fault last that long."""
        async with self.under(fault, recovers=recovers):
            await asyncio.sleep(seconds)

    async def load(self, seconds: float) -> None:
        """Let the clients work that long, and require some progress."""
        await asyncio.sleep(seconds)
        await self.progress()

    @property
    def deleted(self) -> int:
        """How many objects have disappeared from the object folder so far."""
        return sum(1 for _ in self._history.of(Gone))

    async def measured(self, seconds: float) -> Latency:
        """Let the clients work that long, and return the latency of their acquires."""
        since_ns = self._now_ns()
        await asyncio.sleep(seconds)
        return latency_of(self._history, since_ns, self._now_ns())

    async def progress(self) -> None:
        """Wait until a call succeeds that was sent after this one. Within `PROGRESS_S_MAX`, or it is a finding."""
        since_ns = self._now_ns()
        seen = len(self._history.records)

        def has_progressed() -> bool:
            fresh = self._history.records[seen:]
            return any(isinstance(each, Attempt) and each.ok and each.sent_ns >= since_ns for each in fresh)

        if not await self.within(PROGRESS_S_MAX, has_progressed):
            self.check(f"some call succeeds within {PROGRESS_S_MAX:g} s", holds=False)

    async def acquire(self, key: str, *, ttl_ms: int, handler: str, parameters: dict[str, str]) -> Attempt:
        """A lease that the scenario itself holds. Asked for until it is granted, or it is a failure."""
        cleanup = cleanup_spec_pb2.CleanupSpec(handler=handler, parameters=parameters)
        async with self.in_time(f"{key} can be leased", PROGRESS_S_MAX):
            request_id = self.caller.fresh_request_id()
            while not (attempt := await self.caller.acquire(key, request_id, ttl_ms=ttl_ms, cleanup=cleanup)).ok:
                if attempt.outcome is Outcome.REFUSED:
                    request_id = self.caller.fresh_request_id()
                await asyncio.sleep(POLL_S)
            return attempt

    @asynccontextmanager
    async def in_time(self, what: str, seconds: float) -> AsyncIterator[None]:
        """The scenario cannot continue unless the body ends in time. Raises `ClusterFailed`."""
        try:
            async with asyncio.timeout(seconds):
                yield
        except TimeoutError:
            self.fail(f"{what} within {seconds:g} s")

    async def within(self, seconds: float, holds: Callable[[], bool]) -> bool:
        """Poll for a condition, and return whether it held in time."""
        return await within(seconds, holds, poll_s=POLL_S)

    async def until(self, what: str, seconds: float, holds: Callable[[], bool]) -> None:
        """Poll for a condition without which the scenario cannot continue. Raises `ClusterFailed`."""
        if not await self.within(seconds, holds):
            self.fail(f"{what} within {seconds:g} s")

    def doubt(self, why: str) -> None:
        """Mark the run as undecided, and continue. Violations still count."""
        now_ns = self._now_ns()
        self._history.add(Disturbance(fault=why, began_ns=now_ns, healed_ns=now_ns, recovered_ns=now_ns, proof=""))
        self._say(f"  {why}")

    def cannot_tell(self, why: str) -> Never:
        """End the run as undecided, because its result would not be due to the fault. Raises `FaultUnavailable`."""
        self.doubt(why)
        raise FaultUnavailable(why)

    def fail(self, what: str) -> Never:
        """Record a failed check without which the scenario cannot continue. Raises `ClusterFailed`."""
        self.check(what, holds=False)
        raise ClusterFailed(f"it does not hold that {what}")

    def check(self, what: str, *, holds: bool) -> None:
        """Record a check and its result."""
        self._find(Finding(what=what, holds=holds, at_ns=self._now_ns()))

    def check_timing(self, what: str, *, holds: bool, stalled_ms: int | None = None) -> None:
        """Like `check`, for what a stall of the host breaks too. After such a stall, a failure is undecided.

        Only a stall during the faults since the previous such checks counts. A scenario whose load stalls this process
        passes in `stalled_ms`, as another process saw it.
        """
        now_ns = self._now_ns()
        self._starts_timing = True
        if stalled_ms is None:
            stalled_ms = self._history.longest_standstill_ms(self._timed_from_ns, now_ns)
        self._find(Finding(what=what, holds=holds, at_ns=now_ns, stalled_ms=stalled_ms))

    def _find(self, finding: Finding) -> None:
        self._history.add(finding)
        self._say(f"  {'holds' if finding.holds else 'DOES NOT HOLD'}: {finding.what}")

    def report(self, **figures: int) -> None:
        """Add measurements to the run's report."""
        self._history.figures.update(figures)

    def _record(self, name: str, began_ns: int, healed_ns: int, fault: Fault) -> None:
        self._history.add(
            Disturbance(
                fault=name,
                began_ns=began_ns,
                healed_ns=healed_ns,
                recovered_ns=self._now_ns(),
                proof=fault.proof,
                cut_off=fault.cut_off,
            )
        )
        self._say(f"  {fault.proof or 'it did not bite'}")

    # -- roles ---------------------------------------------------------------------------------------------------------

    async def leader(self) -> str:
        return await self.cluster.leader()

    async def follower(self) -> str:
        """Any node that does not lead now."""
        leader = await self.leader()
        return self.random.choice([node_id for node_id in self.cluster.ids if node_id != leader])

    async def term(self) -> int:
        """The term of a cluster in which all nodes serve."""
        return (await self.cluster.until_healthy(timeout_s=RECOVERY_S_MAX)).term

    async def _recover(self, fault: Fault, recovery_s_max: float) -> None:
        try:
            await self.cluster.until_healthy(timeout_s=recovery_s_max)
        except ClusterFailed as error:
            self.check(f"all nodes serve within {recovery_s_max:g} s after {fault.name}: {error}", holds=False)
            raise


async def set_up_namespace(cluster: Cluster, namespace: str, *, attempts_max: int | None = None) -> None:
    """Set a short grace and disable the brake, because many holders end at once here on purpose."""
    request = namespace_pb2.NamespaceServiceSetRequest(
        namespace=namespace,
        request_id=f"chaos-set-up-{namespace}",
        cleanup=namespace_pb2.CleanupSettings(
            grace_ms_min=GRACE_MS, retry_delay_ms_max=RETRY_DELAY_MS_MAX, attempts_max=attempts_max
        ),
        brake=namespace_pb2.Brake(enabled=False),
    )
    async with asyncio.timeout(SETUP_TIMEOUT_S):
        while True:
            leader = cluster.nodes[await cluster.leader()]
            try:
                await leader.stubs.namespace.Set(request, timeout=SETUP_TIMEOUT_S)
            except grpc.aio.AioRpcError:
                await asyncio.sleep(POLL_S)
            else:
                return
