"""FORMAT: the records of what a cleanup deletes, why it runs, and how it ends."""

from enum import IntEnum, StrEnum

from garbagetruck.cluster.machine.records.keys import Labels
from garbagetruck.cluster.machine.records.record import Record


class CleanupSpec(Record, frozen=True):
    """The cleanup to run for an orphaned resource.

    The client supplies the handler and the parameters, and the node that receives the request adds the target.
    """

    handler: str
    parameters: Labels
    target: str
    """What the cleanup deletes, in the canonical form `scheme:/segment/segment` that the handler derived."""

    @property
    def host(self) -> str:
        """The host whose worker must run this cleanup, or "" if the cleanup is not tied to one host."""
        if not self.target.startswith(WORKER_SCHEME):
            return ""
        host = dict(self.parameters).get("host", "")
        return host if self.target.startswith(worker_prefix(self.handler, host)) else ""


WORKER_SCHEME = "worker"


def worker_prefix(handler: str, host: str = "") -> str:
    """Return the prefix of all targets of a worker handler, or, with `host`, of its targets on that host."""
    return f"{WORKER_SCHEME}:/{handler}/{host}/" if host else f"{WORKER_SCHEME}:/{handler}/"


class Steps(Record, frozen=True):
    """The cleanups of a resource that has more than one, in the order in which they run.

    Added in feature level 7.
    """

    cleanups: tuple[CleanupSpec, ...]
    done: int = 0
    """How many of the cleanups have finished. This is also the index of the current cleanup."""
    claims_before: int = 0
    """The value of `Resource.claims` when the current cleanup began."""

    @property
    def later_cleanups(self) -> tuple[CleanupSpec, ...]:
        """The cleanups after the current one."""
        return self.cleanups[self.done + 1 :]


class Cause(StrEnum):
    """The reason why a resource was cleaned, or why its cleanup was given up. The history stores these values."""

    UNKNOWN = ""
    RELEASED = "released"
    """The last holder released its lease, or closed its session."""
    EXPIRED = "expired"
    """The last lease expired, because its holder stopped renewing it or because it was a timer."""
    REVOKED = "revoked"
    """Somebody other than its holder ended the last lease."""
    ERASED = "erased"
    """An operator ran `cleanup now` or `erase`."""
    KEPT = "kept"
    FINISHED = "finished"
    """An operator declared the cleanup done or abandoned."""
    DISCARDED = "discarded"
    FORGOTTEN = "forgotten"
    REFERENCED = "referenced"
    """A row of a database refers to the file, so the resource was forgotten. Added in feature level 13."""
    DROPPED = "dropped"
    """A row that referred to the file was deleted or changed, and its undo window is over. Added in level 13."""


class Why(Record, frozen=True):
    """The cause of a cleanup, with the operator's name and stated reason if there are any.

    Added in feature level 9.
    """

    cause: Cause
    actor: str = ""
    reason: str = ""


class CleanupOutcome(StrEnum):
    """How a cleanup ended."""

    UNREPORTED = ""
    """The target is gone, but it is unknown whether the cleanup deleted it: see `Resource.if_gone`.

    Before feature level 7, every successful cleanup has this outcome.
    """
    DELETED = "deleted"
    ALREADY_GONE = "already_gone"
    """The target did not exist when the handler checked."""
    SETTLED = "settled"
    """An operator declared that the target is gone."""
    KEPT = "kept"
    """The cleanup was skipped because its target is kept.

    This describes one of a resource's cleanups, never the resource's overall outcome.
    """


# These aliases speed up hot paths: a global is quicker to look up than an enum member.
KEPT = CleanupOutcome.KEPT
ALREADY_GONE = CleanupOutcome.ALREADY_GONE

Outcomes = tuple[CleanupOutcome, ...]
"""The outcome of each of a resource's cleanups, in the order of the cleanups.

Added in feature level 8.
"""

TrashTimes = tuple[int, ...]
"""For each finished cleanup, the Unix time in ms until which its target stays in the handler's trash, or 0.

The tuple is empty if no target is in a trash. Added in feature level 8.
"""
BYTES_MAX = (1 << 63) - 1
"""The cap on sums of sizes in bytes, so that they fit the API's 64-bit integers."""
TRASH_UNTIL_MS_MAX = 253_402_214_400_000
"""The latest Unix time in ms until which a target can be recorded as in a trash: the last day of the year 9999."""


def overall_outcome(outcomes: Outcomes) -> CleanupOutcome:
    """Combine the outcomes of a resource's cleanups into one. The result is `ALREADY_GONE` only if all of them are."""
    return min(outcomes, key=_PRECEDENCE.index)


_PRECEDENCE = (
    CleanupOutcome.DELETED,
    CleanupOutcome.SETTLED,
    CleanupOutcome.UNREPORTED,
    CleanupOutcome.KEPT,
    CleanupOutcome.ALREADY_GONE,
)


class Revival(IntEnum):
    """The status of the single automatic retry that a dead letter gets when its handler starts working again.

    Added in feature level 7.
    """

    NONE = 0
    AWAITED = 1
    """The dead letter will be retried once its handler has successfully cleaned another resource."""
    SPENT = 2


class Interrupted(Record, frozen=True):
    """The saved progress of a resource with several cleanups, while its first cleanup is repeated after a restore.

    The first cleanup is repeated before the later ones continue, because its handler may decide to keep the resource.
    Added in feature level 9.
    """

    step: int
    outcomes: Outcomes
    trash: TrashTimes
    first_identity: str
    if_gone: CleanupOutcome
