"""Tells programs that a thing is being erased, in the form on which clients act correctly (I20).

Invariants:
- Each error says "is being erased", and has the metadata `erasure`.
- The receiver of a ticket drops its message on GONE. So it gets GONE only once a cancellation cannot save the thing.
- A block that asks about its own thing never gets GONE, because clients take that for the loss of their lease.
- A release with `keep_resource` never gets RESOURCE_BEING_CLEANED. A client may repeat the call on that error, and
  would then neither end its lease nor let the erasure begin.
"""

from msgspec.structs import replace

from garbagetruck.cluster.api import errors, places
from garbagetruck.cluster.machine.records import Resource, ResourceState
from garbagetruck.cluster.machine.records.outcomes import NO_RETRY, LeasesReleased, Reason, Refused
from garbagetruck.cluster.machine.targets import Ownership
from garbagetruck.v1.temporary_pb2 import Place

ERASURE = ("erasure", "yes")
"""The metadata of these errors, which the state machine's refusals have, too."""
GONE = errors.ErrorCode(errors.API_ERRORS["GONE"], "GONE")
BEING_CLEANED = errors.REFUSALS[Reason.RESOURCE_BEING_CLEANED]


class BeingErased(errors.CallError):
    """The error for a request about the thing at `place`, whose owner is marked for erasure."""

    def __init__(self, answer: errors.ErrorCode, place: Place) -> None:
        message = describe(places.full_path_or_url(place))
        super().__init__(answer, message, metadata=(ERASURE,))
        self.place = place


def describe(location: str) -> str:
    return f"{location} is being erased, and so cannot be leased, kept or handed over"


def is_marked(found: Ownership) -> bool:
    return found.owner is not None and found.owner.erasure_id > 0


def refuse_if_marked(place: Place, found: Ownership, *, is_new_reader: bool = False) -> None:
    """Raise `BeingErased` if the thing is marked for erasure, or lies in a folder that is.

    `is_new_reader` is True for a program that wants to use the thing, and has neither a lease nor a ticket for it.
    """
    owner = found.owner
    if owner is not None and owner.erasure_id:
        is_gone = is_new_reader or _is_beyond_saving(owner)
        raise BeingErased(GONE if is_gone else BEING_CLEANED, place)


def _is_beyond_saving(owner: Resource) -> bool:
    """Return True if a part may be deleted. An attempt that still runs does not count, as it may delete nothing."""
    return not owner.is_intact and owner.state is not ResourceState.CLAIMED


def is_about_erasure(failure: Refused | errors.CallError) -> bool:
    return ERASURE in failure.metadata


def reword_refused_keeps(outcome: LeasesReleased) -> LeasesReleased:
    """Return the outcome of a release with `keep_resource`, with CLEANUP_CONFLICT for each marked resource."""
    refusals = tuple((position, _as_conflict(refused)) for position, refused in outcome.refusals)
    return replace(outcome, refusals=refusals)


def _as_conflict(refused: Refused) -> Refused:
    if refused.reason is Reason.RESOURCE_BEING_CLEANED and is_about_erasure(refused):
        return replace(refused, reason=Reason.CLEANUP_CONFLICT, retry_after_ms=NO_RETRY)
    return refused
