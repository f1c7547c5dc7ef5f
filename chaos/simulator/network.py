"""The network between simulated processes: delays, losses, and cuts in one direction or both.

Messages from one process to another keep their order, as on one TCP connection.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.chaos.simulator.world import Process, World

Pair = tuple[str, str]
RESEND_NS = 200 * NS_PER_MS


@dataclass(slots=True)
class Conditions:
    """The current delay, loss rate and cuts."""

    delay_ms: tuple[float, float] = (0.1, 1.5)
    loss: float = 0.0
    cut: set[Pair] = field(default_factory=set)
    """(from, to) pairs between which nothing passes."""
    late_ms: dict[Pair, int] = field(default_factory=dict)
    """The extra delay of single links between nodes."""


class Network:
    """Carries closures from process to process."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._random = world.random("network")
        self._last_ns: dict[Pair, int] = {}
        self.conditions = Conditions()
        self.apart: set[str] = set()
        """Processes that are cut off from all others, regardless of `conditions`."""
        self.lost = 0
        """Messages that a cut has swallowed, or that had to be sent again."""

    def passes(self, source: str, target: str) -> bool:
        if self.apart and (source in self.apart or target in self.apart):
            return False
        return (source, target) not in self.conditions.cut

    def delay_ns(self, source: str, target: str, more_ns: int = 0) -> int:
        """How long a message that leaves now is under way."""
        low, high = self.conditions.delay_ms
        arrives_ns = self._world.now_ns + int(self._random.uniform(low, high) * NS_PER_MS) + more_ns
        arrives_ns = max(arrives_ns, self._last_ns.get((source, target), 0) + 1)
        self._last_ns[(source, target)] = arrives_ns
        return arrives_ns - self._world.now_ns

    def send(self, source: str, target: Process, deliver: Callable[[], object]) -> bool:
        """Send one message. Return False if a cut swallows it. After any other loss it is sent again, as by TCP."""
        if not self.passes(source, target.name):
            self.lost += 1
            return False
        losses = 0
        while self._random.happens(self.conditions.loss):
            losses += 1
        self.lost += losses
        target.post(self.delay_ns(source, target.name, losses * RESEND_NS), deliver)
        return True

    def insist(self, source: str, target: Process, deliver: Callable[[], object]) -> None:
        """Send one message, also after a cut."""
        if target.alive and not self.send(source, target, deliver):
            self._world.after(RESEND_NS, lambda: self.insist(source, target, deliver))

    def isolate(self, name: str, others: list[str], *, inbound: bool = True, outbound: bool = True) -> None:
        """Cut a process off from others, in one direction or both."""
        for other in others:
            if other != name:
                if outbound:
                    self.conditions.cut.add((name, other))
                if inbound:
                    self.conditions.cut.add((other, name))

    def heal(self) -> None:
        self.conditions = Conditions()
