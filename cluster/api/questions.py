"""Says whether a resource's cleanup asks somebody before it deletes, and whom.

The state machine predicts only when a cleanup starts. Whether it then deletes can depend on an answer, as with the
`keep_if` of an `sql` handler, or with a file that rows may hold. Only a node knows that, so the API adds it to each
prediction.
"""

from typing import NamedTuple

from garbagetruck.cluster.api.references.folders import describe_folder, find_place_of_folder
from garbagetruck.cluster.gateway import CleanupResolver
from garbagetruck.cluster.machine.records import Resource, Tombstone
from garbagetruck.cluster.references import References

DATABASE = "the database"


class Question(NamedTuple):
    """The first question that one of a resource's remaining cleanups asks before it deletes."""

    whom: str
    """Who is asked, in words such as "the database"."""
    later_step: int = 0
    """The number of the cleanup that asks, counted from 1, if other cleanups delete before it. Otherwise 0."""
    known_answer: str = ""
    """A clause that says why nothing will be deleted, if that is certain without asking."""
    is_place_blocked: bool = False
    """True if rows decide, but nothing in their place is cleaned for now."""

    def describe(self) -> str:
        """Return a clause that can follow a prediction of the resource's cleanup."""
        if self.known_answer:
            return f"but {self.known_answer}"
        if self.later_step:
            return f"{self.whom} is asked before cleanup {self.later_step}, so a part may stay"
        return f"{self.whom} is asked first, so it may stay"


def find_question(
    handlers: CleanupResolver,
    references: References,
    record: Resource | Tombstone | None,
) -> Question | None:
    """Return the next question that the resource's cleanups will ask, or None if this node knows of none."""
    if not isinstance(record, Resource) or record.only_protects:
        return None
    remaining = record.cleanups_left
    # Rows decide before the first cleanup, whichever cleanup has the target in their place.
    for cleanup in remaining:
        if place := find_place_of_folder(references, cleanup):
            return Question(DATABASE, known_answer=describe_folder(place))
    if places := [place for each in remaining if (place := references.find_place_of(each.target))]:
        # An erasure asks the rows itself, and needs no survey.
        is_blocked = not record.erasure_id and any(each.is_blocked for each in places)
        return Question(DATABASE, is_place_blocked=is_blocked)
    done = len(record.cleanups) - len(remaining)
    for position, cleanup in enumerate(remaining):
        if whom := handlers.who_is_asked(cleanup):
            return Question(whom, later_step=done + position + 1 if position else 0)
    return None
