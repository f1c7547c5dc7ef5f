"""A founder loses its disk and is bootstrapped again.

This happens after an entry was acknowledged, and while a second founder is down. The third knows the first disk, and
does not accept the new one. The node must exit whatever else goes wrong, and no acknowledged entry may be overwritten.
"""

from collections.abc import Callable, Sequence

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.chaos.simulator.raft.host import Host
from garbagetruck.chaos.simulator.raft.operator import Operator
from garbagetruck.chaos.simulator.world import World

LOST_MS = (1_300, 2_500)
AGAIN_MS = 100
BACK_AFTER_MS = (500, 5_000)
"""How long one of the others stays away: long enough for an election without it."""


class Refounding:
    """Runs in the world, in no process. `is_founded` says whether something was acknowledged."""

    def __init__(self, world: World, hosts: Sequence[Host], operator: Operator, is_founded: Callable[[], bool]) -> None:
        self._world = world
        self._operator = operator
        self._is_founded = is_founded
        self._chance = world.random("refounding")
        self._lost, self._away = self._chance.sample(list(hosts), 2)

    def schedule(self) -> None:
        """The operator loses no other disk before the node has ended."""
        self._operator.rest_until(LOST_MS[1] + BACK_AFTER_MS[1])
        self._world.after(self._chance.randint(*LOST_MS) * NS_PER_MS, self._lose)

    def _lose(self) -> None:
        if not self._is_founded():
            self._world.after(AGAIN_MS * NS_PER_MS, self._lose)
            return
        self._away.kill()
        self._operator.bootstrap_again(self._lost)
        self._world.after(self._chance.randint(*BACK_AFTER_MS) * NS_PER_MS, self._away.start)
