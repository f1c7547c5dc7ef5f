"""The reasons why a resource is not being cleaned up yet, with one row for each.

`status`, `explain`, the lists and the console take a reason's title, severity and remedy from its row. The rule that
raises the reason adds only the facts of the case. So a new reason is one row here, and that rule.

The API sends each reason as its enum value. A newer node may send values that are not listed here.
"""

from enum import Enum, StrEnum, auto
from typing import NamedTuple, Self

from garbagetruck.base.commands import PROGRAM, Words, format_words, shell_quote


class Severity(StrEnum):
    """How urgent a wait, a notice or a warning is. The members are ordered from most to least severe."""

    CRITICAL = "critical"
    """An operator must act now, even at night: holders cannot renew, data is at risk, or a disk is about to fill."""
    WARNING = "warning"
    """An operator must act, but it is not an emergency."""
    INFO = "info"
    """The condition is intended, or ends harmlessly by itself. The headline, `--strict` and the alerts ignore it."""

    @property
    def rank(self) -> int:
        return list(Severity).index(self)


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


class WaitRow(NamedTuple):
    """What is true of every wait for one reason."""

    title: str
    """The reason's name for people. It is short enough for a table."""
    ended_by: EndedBy
    severity: Severity = Severity.INFO
    """The least severity. A notice ranks higher if the wait has lasted too long, or concerns too many."""
    remedy: str = ""
    """What an operator can do, with the commands in backticks. It is empty if there is nothing to do."""
    is_passing: bool = False
    """True if predictions ignore the wait, because another reason accounts for its delay, or it delays nothing."""
    is_permanent: bool = False
    """True if the resource is never meant to be deleted."""


_NO_ROW = WaitRow("", EndedBy.PERSON)
_BRAKE_REMEDY = (
    "If the holders are cut off, repair their network. If they are gone for good, and the brake is still engaged, end"
    " it with `cleanup resume --release-brake --reason WHY`."
)


class Wait(StrEnum):
    """A reason why a resource is not being cleaned up yet. Each member has its API value and its row."""

    row: WaitRow

    def __new__(cls, value: str, row: WaitRow = _NO_ROW) -> Self:  # Without a default, mypy refuses `Wait(value)`.
        wait = str.__new__(cls, value)
        wait._value_ = value
        wait.row = row
        return wait

    # The resource is still in use, or may be.
    LEASE = "lease", WaitRow("lease", EndedBy.HOLDER, is_passing=True)
    TIMER = "timer", WaitRow("timer", EndedBy.HOLDER)
    TICKET = "ticket", WaitRow("ticket", EndedBy.HOLDER)
    RELEASED = "released", WaitRow("released lease", EndedBy.HOLDER)
    SILENT = (
        "silent",
        WaitRow(
            "silent",
            EndedBy.HOLDER,
            remedy="Only if the holder is dead, end the wait with `session close --if-silent`.",
            is_passing=True,
        ),
    )
    BRAKE = "brake", WaitRow("brake", EndedBy.BRAKE, remedy=_BRAKE_REMEDY)
    FLEET_BRAKE = "fleet_brake", WaitRow("fleet brake", EndedBy.BRAKE, remedy=_BRAKE_REMEDY)
    RESTORED = (
        "restored",
        WaitRow(
            "restored",
            EndedBy.QUARANTINE,
            remedy="Let your programs lease their resources again, and decide about any things in doubt.",
        ),
    )
    HOLDER_REFUSED = (
        "holder_refused",
        WaitRow(
            "holder refused",
            EndedBy.PERSON,
            Severity.CRITICAL,
            "Correct the holder's grant or certificate. Run `resource unhold` only once it is back, or gone for good.",
        ),
    )

    # The cluster does its normal work.
    GRACE = "grace", WaitRow("grace", EndedBy.ROUTINE)
    SWEEP = "sweep", WaitRow("backlog", EndedBy.ROUTINE, is_passing=True)
    DUE = "due", WaitRow("due", EndedBy.ROUTINE)
    CLAIM = "claim", WaitRow("claim", EndedBy.ROUTINE, is_passing=True)

    # The cleanup has begun, but has not succeeded.
    STRAGGLER = "straggler", WaitRow("late attempt", EndedBy.ATTEMPT, is_passing=True)
    FINISHED = "finished", WaitRow("settled by hand", EndedBy.ATTEMPT)
    BACKOFF = (
        "backoff",
        WaitRow(
            "failed attempt",
            EndedBy.RETRY,
            remedy="Fix the cause of the error. `cleanup retry` then starts the next attempt at once.",
        ),
    )
    GOES_ON = "goes_on", WaitRow("partly deleted", EndedBy.RETRY)
    NOT_YET = "not_yet", WaitRow("not yet", EndedBy.BACKEND)
    ACCEPTED = "accepted", WaitRow("accepted", EndedBy.BACKEND)
    DEAD_LETTER = (
        "dead_letter",
        WaitRow(
            "dead letter",
            EndedBy.PERSON,
            Severity.WARNING,
            "Fix the cause of the error, and run `cleanup retry`. Or leave the thing where it is, with `cleanup discard`.",
        ),
    )

    # The cleanup cannot start.
    BREAKER = (
        "breaker",
        WaitRow(
            "breaker",
            EndedBy.HANDLER,
            Severity.WARNING,
            "Repair the store in which the handler deletes. It then resumes by itself, or at once with"
            " `cleanup close-breaker`.",
        ),
    )
    UNKNOWN_HANDLER = (
        "unknown_handler",
        WaitRow("unknown handler", EndedBy.HANDLER, Severity.WARNING, "Configure the handler on every node."),
    )
    HANDLER_DISABLED = (
        "handler_disabled",
        WaitRow("handler disabled", EndedBy.HANDLER, Severity.WARNING, "Remove the cause, and the cleanups go on."),
    )
    NO_WORKER = (
        "no_worker",
        WaitRow(
            "no worker",
            EndedBy.HANDLER,
            remedy="Unless its host is gone for good, start the worker. `handler list` shows which ones are missing.",
        ),
    )
    PLACE = (
        "place",
        WaitRow("place", EndedBy.HANDLER, Severity.WARNING, "Remove what blocks the place. `handler list` shows that."),
    )
    APPROVAL = (
        "approval",
        WaitRow(
            "approval",
            EndedBy.PERSON,
            Severity.WARNING,
            "`handler approve` shows what waits, and asks before it approves.",
        ),
    )

    # Somebody wants it so.
    PAUSED = (
        "paused",
        WaitRow(
            "paused",
            EndedBy.PERSON,
            Severity.WARNING,
            "Ask whoever paused the cleanups, and then run `cleanup resume`. Until then, only a full disk purges a trash.",
        ),
    )
    HOLD = (
        "hold",
        WaitRow("hold", EndedBy.PERSON, remedy="If whoever placed the hold agrees, remove it with `resource unhold`."),
    )
    CONTAINS_KEPT = (
        "contains_kept",
        WaitRow(
            "contains kept",
            EndedBy.PERSON,
            Severity.WARNING,
            "Make all of it temporary with `lease acquire --unkeep`, or leave it where it is with `resource forget`.",
        ),
    )
    KEPT = "kept", WaitRow("kept", EndedBy.PERSON, is_permanent=True)
    NO_CLEANUP = "no_cleanup", WaitRow("no cleanup", EndedBy.HOLDER, is_permanent=True)
    ERASURE = "erasure", WaitRow("erasure", EndedBy.PERSON, remedy="`resource explain` says what an erasure waits for.")
    """Only notices and overdue rows have this reason. It stands for an erasure, whatever that waits for."""


def get_row(kind: str) -> WaitRow:
    """Return the row of a reason as the API has sent it. One that this version does not know gets only a title."""
    return Wait(kind).row if kind in Wait else WaitRow(kind.replace("_", " "), EndedBy.PERSON)


def advise(kind: str, severity: str) -> str:
    """Return what to tell an operator about a notice of this kind and severity, or ""."""
    row = get_row(kind)
    if severity == Severity.INFO and row.ended_by is not EndedBy.PERSON:
        return f"Nobody needs to act. {row.remedy}".rstrip()
    return row.remedy


PASSING = frozenset(each for each in Wait if each.row.is_passing)
PERMANENT = frozenset(each for each in Wait if each.row.is_permanent)
ROUTINE = frozenset(each for each in Wait if each.row.ended_by is EndedBy.ROUTINE)
REPEATED = frozenset(each for each in Wait if each.row.ended_by in (EndedBy.RETRY, EndedBy.BACKEND))
"""The reasons that end when the cluster calls the cleanup's handler again."""

# -- Advice that several rules and commands share ----------------------------------------------------------------------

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
