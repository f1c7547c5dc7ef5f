"""The local state of a session: its phase, its deadline, its leases, and whether it is lost.

- A session is lost when the cluster reports that it has ended. Without `resume`, it is also lost when its TTL passes on
  the local clock without an acknowledged renewal. When a session is lost, all its leases are lost.
- Being lost is independent of the phase. A lost session keeps sending heartbeats while a `with` block is open, until
  the cluster ends the session (I15).

This module makes no calls.
"""

from collections.abc import Callable, Mapping
from enum import Enum, auto

from garbagetruck.client.lease import NO_HEARTBEAT, Deadline, Lost
from garbagetruck.client.session.tracked_lease import TrackedLease


class Phase(Enum):
    """The stage of a session's life cycle."""

    OPEN = auto()
    """The initial phase. Once the session has been entered, heartbeats renew it."""
    FINISHING = auto()
    """The program has closed the session.

    Heartbeats continue until all requests to make resources permanent are done.
    """
    CLOSING = auto()
    """Heartbeats have stopped, and the close request is being sent to the cluster."""
    OVER = auto()
    """Heartbeats have stopped, and no close is in progress."""
    CRASHED = auto()
    """A test has simulated a crash of the holder, or the client has dropped an idle session during an outage.

    In this phase, leaving a `with` block sends no request. Leaving raises an error only if the block should have made
    its resource permanent.
    """
    PAUSED = auto()
    """The client is closed for a fork. Nothing is sent, but the session goes on when the client has reopened."""


class Step(Enum):
    """An event that moves a session to another `Phase`."""

    CLOSE_BEGINS = auto()
    HEARTBEAT_STOPS = auto()
    CLOSE_ENDS = auto()
    CRASH = auto()
    PAUSE = auto()
    UNPAUSE = auto()


OPEN, FINISHING, CLOSING, OVER, CRASHED, PAUSED = Phase
PHASES: Mapping[Step, Mapping[Phase, Phase]] = {
    Step.CLOSE_BEGINS: {OPEN: FINISHING, OVER: CLOSING},
    Step.HEARTBEAT_STOPS: {OPEN: OVER, FINISHING: CLOSING},
    Step.CLOSE_ENDS: {FINISHING: OVER, CLOSING: OVER},
    Step.CRASH: dict.fromkeys(Phase, CRASHED),
    Step.PAUSE: {OPEN: PAUSED},
    Step.UNPAUSE: {PAUSED: OPEN},
}
"""The transition table: for each step, the new phase by the current phase. Unlisted phases do not change."""


class SessionState:
    """The local state of one session.

    Any thread may read the state, and may call `request_heartbeat`. Only the client's thread makes other changes.
    """

    def __init__(self, boottime_ns: Callable[[], int], *, ttl: float, resumes: bool) -> None:
        self.ttl = ttl
        self.resumes = resumes
        self.phase = OPEN
        self.deadline = Deadline(boottime_ns, 0, is_final=not resumes)
        """The session's expiry on the local clock, which all its leases share."""
        self.heartbeat_deadline = Deadline(boottime_ns, 0)
        """The deadline from which the next heartbeat is scheduled. Unlike `deadline`, it is not extended by acquires.

        Acquires must not postpone heartbeats, because only a heartbeat detects leases that have ended.
        """
        self.lost = Lost(self.deadline, NO_HEARTBEAT)
        self.tracked: dict[str, TrackedLease] = {}
        """The leases that have not been released, by their current ids."""

    def advance_phase(self, step: Step) -> None:
        self.phase = PHASES[step].get(self.phase, self.phase)

    @property
    def is_over(self) -> bool:
        """True if the session's heartbeats have stopped, for good or for a fork."""
        return self.phase not in (OPEN, FINISHING)

    def note_renewal(self, sent_ns: int, remaining_ms: int) -> None:
        """Extend `deadline` and `heartbeat_deadline` for an acknowledged renewal that was sent at `sent_ns`."""
        self.deadline.extend(sent_ns, remaining_ms)
        self.heartbeat_deadline.extend(sent_ns, remaining_ms)

    def request_heartbeat(self) -> None:
        """Make the next heartbeat due now."""
        self.heartbeat_deadline.until_ns = 0

    def needs_heartbeat(self) -> bool:
        """Return True if the session must still be renewed.

        Even a lost session is renewed while one of its leases has an open `with` block or a pending keep request (I15).
        """
        return not self.detect_session_loss() or any(
            each.needs_heartbeats_even_if_lost for each in self.tracked.values()
        )

    def detect_session_loss(self) -> bool:
        """Return True if the session is lost. If its deadline has just passed, also mark its leases as lost."""
        if self.lost.is_set():
            self.mark_lost(self.lost.reason)
        return bool(self.lost.reason)

    def mark_lost(self, reason: str) -> None:
        """Mark the session and all its leases as lost, and freeze the deadline."""
        self.lost.set(reason)
        self.deadline.freeze()
        for_leases = f"its session is lost: {self.lost.reason or reason}"
        for tracked in self.tracked.values():
            tracked.lease.lost.set(for_leases)
