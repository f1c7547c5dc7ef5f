"""Decides when a run is over, and checks the final state.

After faults and clients have stopped, time passes until the cluster is idle or the deadline is reached. It is idle when
it has no lease, session or resource, every node has applied and archived everything, no membership change is running,
and no late request can reach the store. After that, nodes would only log the time.
"""

from collections.abc import Sequence

from garbagetruck.base.units import NS_PER_S
from garbagetruck.chaos.simulator.archive_check import ArchiveCheck
from garbagetruck.chaos.simulator.clients import Client
from garbagetruck.chaos.simulator.member_operator import MemberOperator
from garbagetruck.chaos.simulator.nodes import SimulatedNode, node_of
from garbagetruck.chaos.simulator.oracle import Oracle
from garbagetruck.chaos.simulator.raft.host import Host
from garbagetruck.chaos.simulator.raft.oracle import RaftOracle
from garbagetruck.chaos.simulator.store import ObjectStore
from garbagetruck.chaos.simulator.world import World

ARCHIVE_LAG_S = 10
"""The longest archive lag without faults: the archiver's longest backoff, plus the work after it."""
LAG_S = 1
"""The longest lag of a node without faults."""
CLIENTS_END_S = 60
"""A stopped client finishes its habit. It may still take a lease much later, if it keeps calling removed nodes."""
LOOK_BACK_S = 3
"""A run may end once entries of this age are archived. Newer ones may always exist, because nodes log the time."""


class Ending:
    """The end of one run. It only reads the parts that it is given."""

    def __init__(
        self,
        *,
        world: World,
        hosts: Sequence[Host],
        store: ObjectStore,
        oracle: Oracle,
        log: RaftOracle,
        member_operator: MemberOperator,
        archive_check: ArchiveCheck | None,
    ) -> None:
        self._world = world
        self._hosts = hosts
        self._store = store
        self._oracle = oracle
        self._log = log
        self._member_operator = member_operator
        self._archive_check = archive_check
        self._applied: list[int] = []
        """The highest applied index at each second."""

    def wait(self, clients: Sequence[Client], within_s: int) -> None:
        """Let time pass until nothing is left to happen, and for at most `within_s` after the last client has ended."""
        world = self._world
        second = stopped_s = ended_s = world.now_ns // NS_PER_S
        while second < ended_s + within_s:
            if not all(client.has_ended for client in clients):
                ended_s = min(second, stopped_s + CLIENTS_END_S)
            elif self._is_quiet():
                return
            second += 1
            world.run_until(second * NS_PER_S)
            self._applied.append(self._log.applied_max)

    def judge(self) -> None:
        """Check that everything has finished."""
        if self._member_operator.is_busy:
            self._world.fail("I4: a change of the members has not finished, long after the last fault")
        applied = {node.name: node.applier.applied_index for node in self._nodes()}
        if len(applied) < len(self._hosts):
            self._world.fail(f"I4: only {sorted(applied)} run, long after the last fault")
        self._log.judge_end(applied, self._applied_before(LAG_S))
        if self._archive_check is not None:
            self._archive_check.judge_end(self._applied_before(ARCHIVE_LAG_S))
            self._archive_check.history.judge_end(self._applied_before(ARCHIVE_LAG_S))
        left = self._oracle.orphans(sorted(self._store.objects))
        if left:
            self._world.fail(f"I4: {left} were orphaned and not reclaimed; {self._why_not()}")
        if not self._oracle.kept <= set(self._store.objects):
            self._world.fail(f"I14: kept keys are gone: {sorted(self._oracle.kept - set(self._store.objects))}")

    def _is_quiet(self) -> bool:
        nodes = self._nodes()
        if len(nodes) < len(self._hosts) or self._member_operator.is_busy or self._store.under_way:
            return False
        if len(self._applied) <= LOOK_BACK_S or any(map(_has_something, nodes)):
            return False
        if any(node.applier.applied_index < self._applied_before(LAG_S) for node in nodes):
            return False
        return self._archive_check is None or self._archive_check.has_all_up_to(self._applied_before(LOOK_BACK_S))

    def _applied_before(self, seconds: int) -> int:
        """Return the highest applied index of that many seconds ago."""
        return self._applied[-1 - seconds] if seconds < len(self._applied) else 0

    def _nodes(self) -> list[SimulatedNode]:
        return [node for node in map(node_of, self._hosts) if node is not None]

    def _why_not(self) -> str:
        node = next((each for each in self._nodes() if each.leadership.leading), None)
        return "no node leads" if node is None else f"{node.name} says {node.machine.summary()}"


def _has_something(node: SimulatedNode) -> bool:
    summary = node.machine.summary()
    return bool(summary.leases or summary.sessions or summary.resources)
