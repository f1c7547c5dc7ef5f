"""The reasons why a resource is not being cleaned up yet.

The API sends each reason as its enum value. A newer node may send values that are not listed here.
"""

from enum import Enum, StrEnum, auto
from typing import Self

from garbagetruck.base.commands import PROGRAM, Words, format_words, shell_quote


class EndedBy(Enum):
    """Who or what has to act before a waiting resource can be cleaned up."""

    HOLDER = auto()
    ROUTINE = auto()
    """The wait ends by itself in the course of the cluster's normal work."""
    ATTEMPT = auto()
    """The wait ends once an earlier cleanup attempt has taken effect, or can no longer do so."""
    RETRY = auto()
    BACKEND = auto()
    HANDLER = auto()
    BRAKE = auto()
    QUARANTINE = auto()
    PERSON = auto()


class Wait(StrEnum):
    """A reason why a resource is not being cleaned up yet.

    Each member has its API value, `ended_by` (what ends the wait), and `words` (a short label for tables). If the label
    is empty, a table shows the full description instead.
    """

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
    PLACE = "place", EndedBy.PERSON, "waits for its place"
    APPROVAL = "approval", EndedBy.PERSON, "waits for an approval"
    KEPT = "kept", EndedBy.PERSON, "never: it is kept"
    CONTAINS_KEPT = "contains_kept", EndedBy.PERSON, "contains something kept"
    ERASURE = "erasure", EndedBy.PERSON, "is being erased"
    """Only notices and overdue rows have this reason. It stands for an erasure, whatever that waits for."""
    NO_CLEANUP = "no_cleanup", EndedBy.HOLDER, "has no cleanup"


def ended_by(*causes: EndedBy) -> frozenset[Wait]:
    """Return the wait reasons that are ended by any of these causes."""
    return frozenset(each for each in Wait if each.ended_by in causes)


PASSING = frozenset({Wait.LEASE, Wait.SILENT, Wait.CLAIM, Wait.STRAGGLER, Wait.SWEEP})
"""The wait reasons that are ignored when estimating when a resource will be deleted.

A reason is listed here if another reason already accounts for its delay, if it takes no time, or if it does not delay
the actual deletion.
"""
PERMANENT = frozenset({Wait.KEPT, Wait.NO_CLEANUP})
"""The wait reasons which mean that the resource is never meant to be deleted."""
ROUTINE = ended_by(EndedBy.ROUTINE)
"""The wait reasons that are part of normal operation, and need no warning."""
REPEATED = ended_by(EndedBy.RETRY, EndedBy.BACKEND)
"""The wait reasons that end when the cluster calls the cleanup's handler again."""
LEASE_TO_KEEP = "lease acquire --existing --ttl 10m -o name"
"""The command that takes short leases on resources by name, and prints the leases.

Piping its output into `KEEP_LEASES` makes the resources permanent. An operator needs this, for example, after restoring
a backup that is older than the programs' calls of `keep()`.
"""
KEEP_LEASES = "lease release --own --keep-resource"
"""The command that releases the leases which `LEASE_TO_KEEP` prints, and makes their resources permanent."""
CLOSE_IF_SILENT = "session close --if-silent"
ERASING = "erasing"
"""The value of `resource list --state` that selects the resources which are being erased, whatever their state."""

# These texts warn how a suggested command can harm a running program. They are shown with the suggestion, and again by
# the command itself, even with --yes.
CLOSE_IF_SILENT_RISK = (
    "closing spares connected programs and locked files, but if a program is only paused or disconnected, everything"
    " else that it has leased can be deleted"
)
IN_USE_RISK = "even if a running program still uses it"
UNHOLD_RISK = "removing the hold deletes whatever has no lease by then, even if a running program still uses it"
RELEASE_BRAKE_RISK = (
    "releasing the brake deletes everything that it is holding back by then, even if a running program still uses it"
)
END_WAIT_RISK = (
    "ending the wait deletes whatever has no lease, even if the restore lost its keep, ticket or timer, and a running"
    " program still needs it"
)
DO_NOT_RESUME = (
    "do not resume before the place is recorded, or files that rows refer to can be deleted: finish the upgrade, or"
    " first raise the namespace's grace and scratch grace to 2s and have a node running that declares the place"
)
"""What is said of a pause that protects a place during an upgrade.

FORMAT: it begins the stored reason of such a pause.
"""


def format_keep_all_pipeline(namespace: str, flags: Words = ()) -> str:
    """Return a shell pipeline that keeps every resource for which a restore may have lost a request to keep it.

    An empty `namespace` means all namespaces. Each command of the pipeline gets the `flags`.
    """
    shared = f" {format_words(flags)}" if flags else ""
    scope = f"-n {shell_quote(namespace) if namespace else '$ns'}"
    pipeline = (
        f"{PROGRAM} resource list {scope} --state in_doubt -o name{shared}"
        f" | xargs -rd '\\n' {PROGRAM} {LEASE_TO_KEEP} {scope}{shared} --"
        f" | xargs -r {PROGRAM} {KEEP_LEASES} {scope}{shared}"
    )
    if namespace:
        return pipeline
    return f"{PROGRAM} namespace list -o name{shared} | while read -r ns; do {pipeline}; done"
