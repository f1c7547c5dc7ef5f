"""The reasons why a resource is not cleaned now. The API sends their values, and a newer node may send others."""

from enum import Enum, StrEnum, auto
from typing import Self


class EndedBy(Enum):
    """Who or what ends a wait."""

    HOLDER = auto()
    ROUTINE = auto()
    """The cluster's normal work."""
    ATTEMPT = auto()
    """An attempt that may still take effect."""
    RETRY = auto()
    BACKEND = auto()
    HANDLER = auto()
    BRAKE = auto()
    QUARANTINE = auto()
    PERSON = auto()


class Wait(StrEnum):
    """A reason, with what ends it, and with its words for a table. Without words, a table shows the description."""

    ended_by: EndedBy
    words: str

    def __new__(cls, value: str, ended_by: EndedBy = EndedBy.PERSON, words: str = "") -> Self:
        wait = str.__new__(cls, value)
        wait._value_ = value
        wait.ended_by = ended_by
        wait.words = words
        return wait

    LEASE = "lease", EndedBy.HOLDER, "stays while in use"
    SILENT = "silent", EndedBy.HOLDER, "waits for a silent holder"
    TIMER = "timer", EndedBy.HOLDER, "its timer ends"
    TICKET = "ticket", EndedBy.HOLDER, "its ticket ends"
    RELEASED = "released", EndedBy.HOLDER
    GRACE = "grace", EndedBy.ROUTINE, "its grace ends"
    SWEEP = "sweep", EndedBy.ROUTINE
    DUE = "due", EndedBy.ROUTINE, "waits for its turn"
    CLAIM = "claim", EndedBy.ROUTINE, "is being cleaned"
    STRAGGLER = "straggler", EndedBy.ATTEMPT
    FINISHED = "finished", EndedBy.ATTEMPT
    BACKOFF = "backoff", EndedBy.RETRY, "waits for the next attempt"
    GOES_ON = "goes_on", EndedBy.RETRY
    NOT_YET = "not_yet", EndedBy.BACKEND
    ACCEPTED = "accepted", EndedBy.BACKEND
    BREAKER = "breaker", EndedBy.HANDLER, "waits for a breaker"
    UNKNOWN_HANDLER = "unknown_handler", EndedBy.HANDLER, "waits for its handler"
    HANDLER_DISABLED = "handler_disabled", EndedBy.HANDLER, "waits for its handler"
    NO_WORKER = "no_worker", EndedBy.HANDLER, "waits for a worker"
    BRAKE = "brake", EndedBy.BRAKE, "waits for a brake"
    FLEET_BRAKE = "fleet_brake", EndedBy.BRAKE, "waits for a brake"
    RESTORED = "restored", EndedBy.QUARANTINE
    PAUSED = "paused", EndedBy.PERSON, "waits for a pause to end"
    HOLD = "hold", EndedBy.PERSON, "waits for a hold to end"
    HOLDER_REFUSED = "holder_refused", EndedBy.PERSON
    DEAD_LETTER = "dead_letter", EndedBy.PERSON, "waits for an operator"
    KEPT = "kept", EndedBy.PERSON, "never: it is kept"
    CONTAINS_KEPT = "contains_kept", EndedBy.PERSON, "contains something kept"
    NO_CLEANUP = "no_cleanup", EndedBy.HOLDER, "has no cleanup"


def ended_by(*causes: EndedBy) -> frozenset[Wait]:
    return frozenset(each for each in Wait if each.ended_by in causes)


PASSING = frozenset({Wait.LEASE, Wait.SILENT, Wait.CLAIM, Wait.STRAGGLER, Wait.SWEEP})
"""These move no expected end: another reason covers them, they take no time, or the cleanup takes effect anyway."""
PERMANENT = frozenset({Wait.KEPT, Wait.NO_CLEANUP})
"""Nothing is meant to be deleted."""
ROUTINE, REPEATED = ended_by(EndedBy.ROUTINE), ended_by(EndedBy.RETRY, EndedBy.BACKEND)
"""Nobody has to hear of the first. With the second, the handler is called again."""
LEASE_TO_KEEP, KEEP_LEASES = "lease acquire --existing --ttl 10m -o name", "lease release --own --keep-resource"
"""In a pipe, these two commands keep things in doubt by their names."""
CLOSE_IF_SILENT = "session close --if-silent"

# What an advised command can cost a running program. The advice says so, and so does the command, even with --yes.
CLOSE_IF_SILENT_RISK = (
    "closing spares connected programs and locked files, but deletes the other things of a program that is only stopped"
    " or cut off"
)
IN_USE_RISK = "even if a running program still uses it"
UNHOLD_RISK = "removing the hold deletes whatever has no lease by then, even if a running program still uses it"
RELEASE_BRAKE_RISK = "releasing the brake deletes what it holds by then, even if a running program still uses it"
END_WAIT_RISK = (
    "ending the wait deletes whatever has no lease, even if the restore lost its keep, ticket or timer, and a running"
    " program still needs it"
)
