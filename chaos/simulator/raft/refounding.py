"""A scenario in which one of a cluster's three founding nodes loses its disk, and is bootstrapped again by mistake.

This happens after a log entry was acknowledged, and while the second node is down. The third node knows the id of the
lost disk, and so does not accept the node with its new disk. The bootstrapped node must exit whatever else goes wrong,
and no acknowledged entry may be overwritten.
"""

from collections.abc import Callable, Sequence

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.chaos.simulator.raft.host import Host
from garbagetruck.chaos.simulator.raft.operator import Operator
from garbagetruck.chaos.simulator.world import World

LOST_MS = (1_300, 2_500)
RETRY_MS = 100
BACK_AFTER_MS = (500, 5_000)
"""How long the second founder stays down. This is long enough for an election without that founder."""


class Refounding:
    """Bootstraps one of the cluster's founding nodes a second time, on a new disk.

    The callback `is_founded` returns True once a log entry has been acknowledged.
    """

    def __init__(self, world: World, hosts: Sequence[Host], operator: Operator, is_founded: Callable[[], bool]) -> None:
        self._world = world
        self._operator = operator
        self._is_founded = is_founded
        self._chance = world.random("refounding")
        self._lost, self._away = self._chance.sample(list(hosts), 2)

    def schedule_disk_loss(self) -> None:
        """Schedule the disk loss, and pause the operator meanwhile, so that no second disk is lost."""
        self._operator.pause_until(LOST_MS[1] + BACK_AFTER_MS[1])
        self._world.after(self._chance.randint(*LOST_MS) * NS_PER_MS, self._lose_disk_and_bootstrap)

    def _lose_disk_and_bootstrap(self) -> None:
        if not self._is_founded():
            self._world.after(RETRY_MS * NS_PER_MS, self._lose_disk_and_bootstrap)
            return
        self._away.kill()
        self._operator.bootstrap_founder_on_new_disk(self._lost)
        self._world.after(self._chance.randint(*BACK_AFTER_MS) * NS_PER_MS, self._away.start)
