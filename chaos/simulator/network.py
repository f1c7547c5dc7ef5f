"""The network between simulated processes, with delays, packet loss, and links that are cut in one direction or both.

Messages from one process to another keep their order. The exception is a message that `send_with_retry` sends again
because its link was cut.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.chaos.simulator.world import Process, World

Pair = tuple[str, str]
RESEND_NS = 200 * NS_PER_MS


@dataclass(slots=True)
class Conditions:
    """The network's current delay, loss rate and cut links."""

    delay_ms: tuple[float, float] = (0.1, 1.5)
    loss: float = 0.0
    cut: set[Pair] = field(default_factory=set)
    """The (source, target) pairs for which all messages are dropped."""
    late_ms: dict[Pair, int] = field(default_factory=dict)
    """The extra delay of individual links between nodes, by (source, target)."""


class Network:
    """Delivers messages between simulated processes. A message is a callback that runs in the target process."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._random = world.random("network")
        self._last_ns: dict[Pair, int] = {}
        self.conditions = Conditions()
        self.apart: set[str] = set()
        """The names of the processes that are cut off from all others, regardless of `conditions`."""
        self.lost = 0
        """The number of messages that were dropped by a cut or had to be retransmitted."""

    def can_reach(self, source: str, target: str) -> bool:
        """Return True if no cut blocks messages from `source` to `target`."""
        if self.apart and (source in self.apart or target in self.apart):
            return False
        return (source, target) not in self.conditions.cut

    def delay_ns(self, source: str, target: str, more_ns: int = 0) -> int:
        """Choose a random delay for a message that is sent now, such that it overtakes no earlier message."""
        low, high = self.conditions.delay_ms
        arrives_ns = self._world.now_ns + int(self._random.uniform(low, high) * NS_PER_MS) + more_ns
        arrives_ns = max(arrives_ns, self._last_ns.get((source, target), 0) + 1)
        self._last_ns[(source, target)] = arrives_ns
        return arrives_ns - self._world.now_ns

    def send(self, source: str, target: Process, deliver: Callable[[], object]) -> bool:
        """Send a message, and return False if it is dropped because the link is cut.

        Random packet loss only delays the message, as in TCP.
        """
        if not self.can_reach(source, target.name):
            self.lost += 1
            return False
        losses = 0
        while self._random.happens(self.conditions.loss):
            losses += 1
        self.lost += losses
        target.post(self.delay_ns(source, target.name, losses * RESEND_NS), deliver)
        return True

    def send_with_retry(self, source: str, target: Process, deliver: Callable[[], object]) -> None:
        """Send a message, and retry during a cut until the message gets through or the target dies."""
        if target.alive and not self.send(source, target, deliver):
            self._world.after(RESEND_NS, lambda: self.send_with_retry(source, target, deliver))

    def isolate(self, name: str, others: list[str], *, inbound: bool = True, outbound: bool = True) -> None:
        """Cut the links between the process `name` and each of `others`, in one direction or both."""
        for other in others:
            if other != name:
                if outbound:
                    self.conditions.cut.add((name, other))
                if inbound:
                    self.conditions.cut.add((other, name))

    def heal(self) -> None:
        """Reset the delay, the loss rate and the cut links. Processes in `apart` stay cut off."""
        self.conditions = Conditions()
