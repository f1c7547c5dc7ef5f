"""The `Stage`, through which a scenario injects faults into a cluster under load, and records its checks.

Every injected fault is healed again, and is recorded together with evidence that it had an effect. If the cluster does
not recover within `RECOVERY_S_MAX`, that is recorded as a failed check. Everything runs on one event loop.
"""

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Never

import grpc.aio

from garbagetruck.chaos.checkers.latency import Latency, measure_latency
from garbagetruck.chaos.faults.fault import Fault
from garbagetruck.chaos.history import Attempt, Disturbance, Finding, Gone, Outcome
from garbagetruck.chaos.processes.cluster import Cluster, ClusterFailed
from garbagetruck.chaos.processes.waiting import poll_until
from garbagetruck.chaos.workload.caller import RecordingCaller, RunContext
from garbagetruck.chaos.workload.object_folder import ObjectFolder
from garbagetruck.v1 import cleanup_spec_pb2, namespace_pb2

RECOVERY_S_MAX = 60.0
"""The timeout for all nodes to serve again after a fault is healed. They need 1 to 2 s on an idle machine."""
PROGRESS_S_MAX = 30.0
POLL_S = 0.05
GRACE_MS = 200
RETRY_DELAY_MS_MAX = 1_000
SETUP_TIMEOUT_S = 60.0


class FaultUnavailable(Exception):
    """Raised to end a run as neither passed nor failed, for example because this machine cannot inject a fault.

    The run's history already records the reason, as a fault that had no effect.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The parameters of one run of a scenario."""

    seed: int
    duration_s: float
    """The duration of a scenario that runs for a fixed time."""
    outage_s: float
    """How long each fault lasts, unless the scenario sets a duration of its own."""
    times: int
    """The number of rounds in a scenario that repeats its faults."""
    nodes: int
    clients: int
    size: int
    """The scale of the scenario, such as its number of leases.

    The scenario's summary writes `--size` next to the quantity that this sets.
    """


class Stage:
    """The interface through which a scenario injects faults, waits for the cluster and records checks."""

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
        """True if the next fault starts a new timed period.

        If the machine freezes during that period, a failed `check_timing` does not fail the run.
        """

    @asynccontextmanager
    async def with_fault(
        self, fault: Fault, *, recovers: bool = True, recovery_s_max: float = RECOVERY_S_MAX
    ) -> AsyncIterator[None]:
        """Inject a fault for the duration of the block, then heal it and record it in the history.

        If `recovers` is true, also wait until all nodes serve again, unless the run was cancelled. Raises
        `FaultUnavailable` if the fault cannot be injected on this machine.
        """
        reason = fault.unavailable_reason(self.cluster)
        if reason:
            self._record_disturbance(
                f"{fault.name} (cannot be injected here: {reason})", self._now_ns(), self._now_ns(), fault
            )
            raise FaultUnavailable(f"{fault.name}: {reason}")
        began_ns = self._now_ns()
        if self._starts_timing:
            self._timed_from_ns = began_ns
            self._starts_timing = False
        self._say(fault.name)
        try:
            await fault.inject(self.cluster)
            yield
        except asyncio.CancelledError:
            recovers = False  # A cancelled run should end without waiting for the cluster.
            raise
        finally:
            healed_ns = self._now_ns()
            await fault.heal(self.cluster)
            try:
                if recovers:
                    await self._wait_for_recovery(fault, recovery_s_max)
            finally:
                self._record_disturbance(fault.name, began_ns, healed_ns, fault)

    async def run_fault(self, fault: Fault, seconds: float, *, recovers: bool = True) -> None:
        """Inject a fault, wait for `seconds`, and heal the fault."""
        async with self.with_fault(fault, recovers=recovers):
            await asyncio.sleep(seconds)

    async def run_workload(self, seconds: float) -> None:
        """Let the clients work for `seconds`, and then check that their calls still succeed."""
        await asyncio.sleep(seconds)
        await self.wait_for_progress()

    @property
    def deleted_count(self) -> int:
        """How many objects have disappeared from the object folder so far."""
        return sum(1 for _ in self._history.records_of(Gone))

    async def measure_latency(self, seconds: float) -> Latency:
        """Let the clients work for `seconds`, and return the latency of their acquires during that time."""
        since_ns = self._now_ns()
        await asyncio.sleep(seconds)
        return measure_latency(self._history, since_ns, self._now_ns())

    async def wait_for_progress(self) -> None:
        """Wait until a newly sent client call succeeds. Record a failed check after `PROGRESS_S_MAX` without one."""
        since_ns = self._now_ns()
        records_before = len(self._history.records)

        def has_progressed() -> bool:
            fresh = self._history.records[records_before:]
            return any(isinstance(each, Attempt) and each.ok and each.sent_ns >= since_ns for each in fresh)

        if not await self.poll_until(PROGRESS_S_MAX, has_progressed):
            self.check(f"at least one client call must succeed within {PROGRESS_S_MAX:g} s", holds=False)

    async def acquire(self, key: str, *, ttl_ms: int, handler: str, parameters: dict[str, str]) -> Attempt:
        """Acquire a lease for the scenario itself, and retry until it is granted.

        After `PROGRESS_S_MAX`, record a failed check and raise `ClusterFailed`.
        """
        cleanup = cleanup_spec_pb2.CleanupSpec(handler=handler, parameters=parameters)
        async with self.time_limit(f"a lease on {key} must be granted", PROGRESS_S_MAX):
            request_id = self.caller.fresh_request_id()
            while not (attempt := await self.caller.acquire(key, request_id, ttl_ms=ttl_ms, cleanup=cleanup)).ok:
                if attempt.outcome is Outcome.REFUSED:
                    request_id = self.caller.fresh_request_id()
                await asyncio.sleep(POLL_S)
            return attempt

    @asynccontextmanager
    async def time_limit(self, what: str, seconds: float) -> AsyncIterator[None]:
        """Limit the block to `seconds`. On timeout, record `what` as a failed check and raise `ClusterFailed`."""
        try:
            async with asyncio.timeout(seconds):
                yield
        except TimeoutError:
            self.fail(f"{what} within {seconds:g} s")

    async def poll_until(self, seconds: float, holds: Callable[[], bool]) -> bool:
        """Poll until `holds` returns True or `seconds` have passed. Return False on timeout."""
        return await poll_until(seconds, holds, poll_s=POLL_S)

    async def require_condition_within(self, what: str, seconds: float, holds: Callable[[], bool]) -> None:
        """Poll until `holds` returns True. On timeout, record `what` as a failed check and raise `ClusterFailed`."""
        if not await self.poll_until(seconds, holds):
            self.fail(f"{what} within {seconds:g} s")

    def mark_undecided(self, why: str) -> None:
        """Mark the run as undecided (neither passed nor failed), and continue. A violation still fails the run.

        The report shows `why` as the name of a fault that had no effect, so `why` must be a noun phrase.
        """
        now_ns = self._now_ns()
        self._history.add(Disturbance(fault=why, began_ns=now_ns, healed_ns=now_ns, recovered_ns=now_ns, proof=""))
        self._say(f"  {why} had no visible effect")

    def abort_as_undecided(self, why: str) -> Never:
        """End the run as neither passed nor failed, because it could not show that a fault had an effect.

        Raises `FaultUnavailable`.
        """
        self.mark_undecided(why)
        raise FaultUnavailable(why)

    def fail(self, what: str) -> Never:
        """Record `what` as a failed check, and end the scenario by raising `ClusterFailed`."""
        self.check(what, holds=False)
        raise ClusterFailed(f"a required check failed: {what}")

    def check(self, what: str, *, holds: bool) -> None:
        """Record a check and its result."""
        self._record_finding(Finding(what=what, holds=holds, at_ns=self._now_ns()))

    def check_timing(self, what: str, *, holds: bool, stalled_ms: int | None = None) -> None:
        """Record the result of a check that depends on timing, and could therefore fail just because the machine froze.

        If the check fails after such a freeze, the run is undecided instead of failed. A freeze counts only if it falls
        in the period being timed. That period starts at the first fault that was injected after the previous timing
        checks.

        If the scenario's own load freezes this process, have another process measure the freezes, and pass the result
        as `stalled_ms`.
        """
        now_ns = self._now_ns()
        self._starts_timing = True
        if stalled_ms is None:
            stalled_ms = self._history.longest_process_stall_ms(self._timed_from_ns, now_ns)
        self._record_finding(Finding(what=what, holds=holds, at_ns=now_ns, stalled_ms=stalled_ms))

    def _record_finding(self, finding: Finding) -> None:
        self._history.add(finding)
        result = "holds" if finding.holds else "DOES NOT HOLD"
        self._say(f"  {result}: {finding.what}")

    def add_measurements_to_report(self, **figures: int) -> None:
        """Add named measurements to the run's report."""
        self._history.figures.update(figures)

    def _record_disturbance(self, name: str, began_ns: int, healed_ns: int, fault: Fault) -> None:
        self._history.add(
            Disturbance(
                fault=name,
                began_ns=began_ns,
                healed_ns=healed_ns,
                recovered_ns=self._now_ns(),
                proof=fault.proof,
                cut_off=fault.cut_off_nodes,
            )
        )
        self._say(f"  {fault.proof or 'the fault had no visible effect'}")

    # -- roles ---------------------------------------------------------------------------------------------------------

    async def leader(self) -> str:
        return await self.cluster.leader()

    async def pick_follower(self) -> str:
        """Return the id of a random member that is not the current leader."""
        leader = await self.leader()
        return self.random.choice([node_id for node_id in self.cluster.ids if node_id != leader])

    async def term(self) -> int:
        """Wait until all nodes serve, and return the current Raft term."""
        return (await self.cluster.wait_until_healthy(timeout_s=RECOVERY_S_MAX)).term

    async def _wait_for_recovery(self, fault: Fault, recovery_s_max: float) -> None:
        try:
            await self.cluster.wait_until_healthy(timeout_s=recovery_s_max)
        except ClusterFailed as error:
            self.check(
                f"all nodes must serve within {recovery_s_max:g} s after the fault ({fault.name}): {error}", holds=False
            )
            raise


async def set_up_namespace(cluster: Cluster, namespace: str, *, attempts_max: int | None = None) -> None:
    """Give a namespace a short grace and disable its brake, because chaos runs lose many holders on purpose."""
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
