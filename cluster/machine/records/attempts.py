"""FORMAT: the records of one attempt at a cleanup: its claim, its result, and the waits that follow it."""

from enum import IntEnum, StrEnum
from typing import ClassVar

from garbagetruck.cluster.machine.records.record import Record


class Claim(Record, frozen=True):
    """The replicated decision to run a cleanup attempt. It ends at a report with its token, or at its deadline."""

    token: int
    attempt: int
    epoch: int
    executor: str
    deadline_ms: int
    identity: str
    """The handler's identifier for the version of the target that it observed before the claim.

    Empty if the target did not exist.
    """


LONG_CLAIM_MS_MAX = 25 * 3_600_000
SHORT_CLAIM_MS_MAX = 300_000
"""The longest time that a claim may last without being tracked as a delay of its cleanup: see `reads/lateness.py`."""

NOT_OBSERVED = "not-observed"
"""The value of `Claim.identity` for a handler that does not inspect its targets before it deletes them."""


def was_target_found(identity: str) -> bool:
    """Return True if this `Claim.identity` means that the handler inspected the target and found that it exists."""
    return identity not in ("", NOT_OBSERVED)


class ReportResult(IntEnum):
    """The result of a cleanup attempt, as the leader reports it when the attempt ends."""

    DONE = 1
    FAILED = 2
    FAILED_FOR_GOOD = 3
    NOT_ATTEMPTED = 4
    """The cleanup never started, e.g. because its handler is unknown or leadership was lost. No failure is counted."""
    ALREADY_GONE = 5
    """The target did not exist.

    A report may use this result, or any that is defined below it, only if it sets `ReportCleanup.detailed`.
    """
    GOES_ON = 6
    """Part of the target was deleted. The cleanup is due again immediately, and its failure count is reset."""
    ACCEPTED = 7
    """The backend accepted the delete request, but has not carried it out yet. No failure is counted."""
    KEEP = 8
    """The handler deleted nothing, and reports that the resource is permanent.

    Added in feature level 8.
    """


AGAIN_MS_MAX = 86_400_000
"""The longest retry delay that a handler's store can request, so that the cleanup is retried at least once a day."""
LONG_MS = 7 * 86_400_000
"""A cleanup that has been postponed for this long is reported separately, because people may have overlooked it."""


class AnswerKind(StrEnum):
    """The kinds of `HandlerAnswer`: the ways in which a cleanup can be unfinished without having failed."""

    NOT_YET = "not_yet"
    """The backend reports that the target must not be deleted yet."""
    GOES_ON = "goes_on"
    """Part of the target has been deleted, and another attempt will continue with the rest."""
    ACCEPTED = "accepted"
    """The backend accepted the delete request, but has not carried it out yet."""


class HandlerAnswer(Record, frozen=True):
    """A handler's latest response about a cleanup that has neither finished nor failed.

    A failure or a new lease removes this record. A response of the kind `NOT_YET` is given before a claim, and so does
    not prevent a new lease. The other kinds come from an attempt, and prevent a new lease unless that attempt is known
    to have deleted nothing.
    """

    FIELDS_ALWAYS: ClassVar[int] = 6

    namespace: str
    name: str
    kind: AnswerKind
    because: str
    since_ms: int
    """The time since which all of the handler's responses have been of this kind."""
    begun: bool = False
    """True if this response or an earlier one reported that something has been deleted, or will be."""
    is_locked: bool = False
    """True if the cleanup waits because a program's `with` block still locks the target.

    Added in feature level 11.
    """
    is_timed: bool = False
    """True if the wait will end by itself, as a retention period with an end date does.

    Added in feature level 12.
    """
    is_undo_window: bool = False
    """True if the wait is an undo window: see `PostponeCleanup.is_undo_window`. Added in feature level 13."""


EMBARGO_MS_MAX = 30 * 86_400_000


class Embargo(Record, frozen=True):
    """A period after a cleanup attempt in which the resource's name and targets cannot be leased again."""

    FIELDS_ALWAYS: ClassVar[int] = 4

    namespace: str
    name: str
    target: str
    until_ms: int
    """The cluster time from which the name and the targets can be leased again."""
    more_targets: tuple[str, ...] = ()
    token: int = 0
    """The token of the claim that set `until_ms`, or 0 if no claim did.

    Added in feature level 9.
    """
    before_ms: int = 0
    """The value of `until_ms` before the claim in `token` extended the embargo, saved so that this can be undone."""

    @property
    def targets(self) -> tuple[str, ...]:
        return (self.target, *self.more_targets)


class LateAttempt(Record, frozen=True):
    """A record that a finished cleanup attempt may still delete its target, and until when that can happen."""

    namespace: str
    name: str
    until_ms: int
    """The cluster time from which no earlier attempt can take effect any more."""
