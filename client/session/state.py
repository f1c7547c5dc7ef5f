"""The state of a session: its phase, its deadline, whether it is lost, and its leases. This module makes no calls.

- The session is lost when the cluster says that it has ended. Without `resume` it is also lost when its TTL passes on
  the local clock without an acknowledged renewal. When the session is lost, so is every lease in it.
- A loss is no phase (I15): a lost session's heartbeat goes on while a block is open, until the cluster ends it.
"""

from collections.abc import Callable, Mapping
from enum import Enum, auto

from garbagetruck.client.lease import NO_HEARTBEAT, Deadline, Lost
from garbagetruck.client.session.tracked_lease import TrackedLease


class Phase(Enum):
    OPEN = auto()
    """Heartbeats renew it, from when it is entered."""
    FINISHING = auto()
    """The program has closed it. Heartbeats go on while its keeps get their answers."""
    CLOSING = auto()
    """Heartbeats have stopped, and the cluster is being told."""
    OVER = auto()
    CRASHED = auto()
    """A test has crashed it. Leaving a block sends nothing, and raises only in place of a keep."""


class Step(Enum):
    """What changes a phase."""

    CLOSE_BEGINS = auto()
    HEARTBEAT_STOPS = auto()
    CLOSE_ENDS = auto()
    CRASH = auto()


OPEN, FINISHING, CLOSING, OVER, CRASHED = Phase
PHASES: Mapping[Step, Mapping[Phase, Phase]] = {
    Step.CLOSE_BEGINS: {OPEN: FINISHING, OVER: CLOSING},
    Step.HEARTBEAT_STOPS: {OPEN: OVER, FINISHING: CLOSING},
    Step.CLOSE_ENDS: {FINISHING: OVER, CLOSING: OVER},
    Step.CRASH: dict.fromkeys(Phase, CRASHED),
}
"""The phase after each step. One that a row lacks stays as it is."""


class SessionState:
    """Any thread may read it. Only the client's thread changes it, except by `hurry`."""

    def __init__(self, boottime_ns: Callable[[], int], *, ttl: float, resumes: bool) -> None:
        self.ttl = ttl
        self.resumes = resumes
        self.phase = OPEN
        self.deadline = Deadline(boottime_ns, 0, is_final=not resumes)
        """Shared by the session and all its leases."""
        self.heartbeat_deadline = Deadline(boottime_ns, 0)
        """The deadline without acquires. They must not postpone heartbeats, which alone find leases that ended."""
        self.lost = Lost(self.deadline, NO_HEARTBEAT)
        self.tracked: dict[str, TrackedLease] = {}
        """The leases that were not released, by their current ids."""

    def take(self, step: Step) -> None:
        self.phase = PHASES[step].get(self.phase, self.phase)

    @property
    def is_over(self) -> bool:
        """Whether nothing renews it any more."""
        return self.phase not in (OPEN, FINISHING)

    def note_renewal(self, sent_ns: int, remaining_ms: int) -> None:
        self.deadline.extend(sent_ns, remaining_ms)
        self.heartbeat_deadline.extend(sent_ns, remaining_ms)

    def hurry(self) -> None:
        """Make the next heartbeat due now."""
        self.heartbeat_deadline.until_ns = 0

    def needs_heartbeat(self) -> bool:
        return not self.check_loss() or any(each.is_protected for each in self.tracked.values())

    def check_loss(self) -> bool:
        """Return whether the session is lost. If its deadline has passed, tell its leases."""
        if self.lost.is_set():
            self.lose(self.lost.reason)
        return bool(self.lost.reason)

    def lose(self, reason: str) -> None:
        self.lost.set(reason)
        self.deadline.freeze()
        for_leases = f"its session is lost: {self.lost.reason or reason}"
        for tracked in self.tracked.values():
            tracked.lease.lost.set(for_leases)
