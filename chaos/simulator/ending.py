"""The last phase of a run: waits for the cluster to become idle after the last fault, and checks the final state.

The check for leftover objects runs while the programs are idle but still alive, because their exit would end a leaked
lease and hide the leak. The programs are terminated afterwards.
"""

from collections.abc import Callable, Collection, Sequence

from garbagetruck.base.units import NS_PER_S
from garbagetruck.chaos.simulator.log_check import LogCheck
from garbagetruck.chaos.simulator.member_operator import MemberOperator
from garbagetruck.chaos.simulator.nodes import node_of
from garbagetruck.chaos.simulator.programs.operator import Operator
from garbagetruck.chaos.simulator.programs.program import Application, Program
from garbagetruck.chaos.simulator.raft.host import Host

WAIT_S_MAX = 40
"""The timeout of each wait at the end of a run.

It is longer than the longest simulated job, and longer than a TTL plus the time that cleanups take.
"""
LAG_S = 1
"""How many seconds a node may lag in applying entries when a run ends.

Some lag always remains, because the leader keeps appending entries with the cluster time.
"""
ARCHIVE_LAG_S = 3
"""How far the backup's copy of the log may lag behind the applied entries when a run ends."""


class Ending:
    """Brings one run to its end after the last fault, and checks the final state."""

    def __init__(
        self,
        application: Application,
        hosts: Sequence[Host],
        operator: Operator,
        members: MemberOperator,
        check: LogCheck,
    ) -> None:
        self._world = application.world
        self._oracle = application.oracle
        self._erasures = application.erasures
        self._store = application.stores.own
        self._hosts = hosts
        self._operator = operator
        self._members = members
        self._check = check
        self._applied: list[int] = []
        """The highest index that any node had applied, sampled after each second of waiting."""

    def finish_run(self, are_episodes_over: Callable[[], bool], programs: Collection[Program]) -> None:
        """Wait for the operator, jobs and cleanups to finish, terminate the programs, and run the final checks."""
        world = self._world
        operator = self._operator
        left_over = self._oracle.find_leftovers
        if not self.wait(are_episodes_over):
            world.fail("I4: the simulated operator has not finished, long after the last fault")
        if not self.wait(lambda: all(each.is_idle for each in programs)):
            world.fail("I15: a job hangs, long after the last fault")
        self._wait_for_erasures(except_for=self._erasures.leases.denied_keeps)
        if not self.wait(lambda: not left_over(operator.named), operator.start_removing_cleanup_obstacles):
            world.fail(f"I4: {', '.join(left_over(operator.named))} should be gone, or be reported by `status`")
        for each in programs:
            each.terminate()
        self._wait_for_erasures()
        operator.is_settled = False
        self.wait(
            lambda: operator.is_settled and not self._store.requests_in_flight,
            operator.start_removing_cleanup_obstacles,
        )
        operator.write_object_with_timer_lease("last")  # This timer must expire even though no client writes any more.
        world.run_until(world.now_ns + NS_PER_S)
        if not self.wait(lambda: not left_over(operator.named)):
            world.fail(f"I4: {', '.join(left_over(operator.named))} should be gone, long after the last client stopped")
        self.wait(self._has_caught_up)
        if not world.failures:
            self._check_final_state()

    def wait(self, is_over: Callable[[], object], each_second: Callable[[], None] = lambda: None) -> bool:
        """Advance time until `is_over` returns true or a violation occurs. Return False on timeout (`WAIT_S_MAX`)."""
        for _ in range(WAIT_S_MAX):
            if self._world.failures or is_over():
                return True
            each_second()
            self._world.run_until(self._world.now_ns + NS_PER_S)
            self._applied.append(self._check.cluster.oracle.applied_max)
        return False

    def _wait_for_erasures(self, except_for: Collection[str] = ()) -> None:
        def list_unfinished() -> list[str]:
            return [each for each in self._erasures.list_unfinished() if each not in except_for]

        if not self.wait(lambda: not list_unfinished(), self._operator.start_removing_cleanup_obstacles):
            self._world.fail(f"I20: {', '.join(list_unfinished())} should be erased, long after the last fault")

    def _has_caught_up(self) -> bool:
        """Return True if all nodes are running, no membership change is pending, and nothing lags far behind the log.

        The lag is checked for each node, and for the backup's copy of the log.
        """
        applied = self._applied_index_by_node()
        archive = self._check.archive
        if len(applied) < len(self._hosts) or self._members.is_busy or len(self._applied) <= ARCHIVE_LAG_S:
            return False
        is_archived = archive is None or archive.is_backup_complete_up_to(self._applied[-1 - ARCHIVE_LAG_S])
        return is_archived and min(applied.values()) >= self._applied[-1 - LAG_S]

    def _check_final_state(self) -> None:
        if self._members.is_busy:
            self._world.fail("I4: a change of the members has not finished, long after the last fault")
        if len(applied := self._applied_index_by_node()) < len(self._hosts):
            self._world.fail(f"I4: only the nodes {sorted(applied)} are running, long after the last fault")
        self._check.cluster.oracle.check_at_end(applied, self._applied[-1 - LAG_S])
        if (archive := self._check.archive) is not None:
            archive.check_at_end(self._applied[-1 - ARCHIVE_LAG_S])
            archive.history.check_at_end(self._applied[-1 - ARCHIVE_LAG_S])

    def _applied_index_by_node(self) -> dict[str, int]:
        return {node.name: node.applier.applied_index for node in filter(None, map(node_of, self._hosts))}
