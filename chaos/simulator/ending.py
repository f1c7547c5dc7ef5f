"""Lets a run come to rest after its last fault, and checks the final state.

What should be gone is judged while the programs idle, since a forgotten lease would end with them. Then they end, too.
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
"""Longer than the longest job, and than a TTL with the time that cleanups may take."""
LAG_S, ARCHIVE_LAG_S = 1, 3
"""A run may end once entries of these ages are applied and archived. Newer ones always exist, as nodes log the time."""


class Ending:
    """The end of one run."""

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
        self._store = application.stores.own
        self._hosts = hosts
        self._operator = operator
        self._members = members
        self._check = check
        self._applied: list[int] = []
        """The highest applied index at each second."""

    def settle(self, are_episodes_over: Callable[[], bool], programs: Collection[Program]) -> None:
        world = self._world
        operator = self._operator
        left_over = self._oracle.left_over
        if not self.wait(are_episodes_over):
            world.fail("I4: the operator cannot finish, long after the last fault")
        if not self.wait(lambda: all(each.is_idle for each in programs)):
            world.fail("I15: a job hangs, long after the last fault")
        if not self.wait(lambda: not left_over(operator.named), operator.tidy):
            world.fail(f"I4: {', '.join(left_over(operator.named))} should be gone, or named by status")
        for each in programs:
            each.terminate()
        operator.is_settled = False
        self.wait(lambda: operator.is_settled and not self._store.under_way, operator.tidy)
        operator.leave_timer("last")  # it has to expire although no client writes any more
        world.run_until(world.now_ns + NS_PER_S)
        if not self.wait(lambda: not left_over(operator.named)):
            world.fail(f"I4: {', '.join(left_over(operator.named))} should be gone, long after the last client")
        self.wait(self._has_caught_up)
        if not world.failures:
            self._judge()

    def wait(self, is_over: Callable[[], object], each_second: Callable[[], None] = lambda: None) -> bool:
        """Let time pass until `is_over`, or until a violation. Returns False after `WAIT_S_MAX`."""
        for _ in range(WAIT_S_MAX):
            if self._world.failures or is_over():
                return True
            each_second()
            self._world.run_until(self._world.now_ns + NS_PER_S)
            self._applied.append(self._check.cluster.oracle.applied_max)
        return False

    def _has_caught_up(self) -> bool:
        applied = self._applied_by_node()
        archive = self._check.archive
        if len(applied) < len(self._hosts) or self._members.is_busy or len(self._applied) <= ARCHIVE_LAG_S:
            return False
        is_archived = archive is None or archive.has_all_up_to(self._applied[-1 - ARCHIVE_LAG_S])
        return is_archived and min(applied.values()) >= self._applied[-1 - LAG_S]

    def _judge(self) -> None:
        if self._members.is_busy:
            self._world.fail("I4: a change of the members has not finished, long after the last fault")
        if len(applied := self._applied_by_node()) < len(self._hosts):
            self._world.fail(f"I4: only {sorted(applied)} run, long after the last fault")
        self._check.cluster.oracle.judge_end(applied, self._applied[-1 - LAG_S])
        if (archive := self._check.archive) is not None:
            archive.judge_end(self._applied[-1 - ARCHIVE_LAG_S])
            archive.history.judge_end(self._applied[-1 - ARCHIVE_LAG_S])

    def _applied_by_node(self) -> dict[str, int]:
        return {node.name: node.applier.applied_index for node in filter(None, map(node_of, self._hosts))}
