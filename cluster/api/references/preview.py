"""Tells `Preview` which files of a place will go. Such a file has no resource during its undo window (I19).

Invariants:
- A caller learns of a place only if it may scan the place, or may see all of the place's namespace.
- A file that has a resource is left out, because the preview lists that resource.
- If files can go in the period that the last survey did not expect, the description says so.
"""

from collections.abc import Iterator

from garbagetruck.base.commands import argument_words, format_inline
from garbagetruck.base.durations import format_duration, format_remaining
from garbagetruck.base.plurals import counted
from garbagetruck.base.references import PlaceFacts, Standing, Summary
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.references import rows
from garbagetruck.cluster.machine.reads import Queries
from garbagetruck.cluster.machine.records import Resource
from garbagetruck.v1 import cleanup_pb2


def preview_places(call: Call, until_ms: int) -> list[cleanup_pb2.PlacePreview]:
    """Return the preview of each place whose files are cleaned in the call's namespace, if nothing changes."""
    machine = call.node.machine
    namespace = machine.namespace(call.namespace)
    grace_ms = namespace.cleanup.grace_ms_min if namespace else 0
    is_paused = machine.cleanups_paused or (namespace is not None and namespace.paused)
    places = list_shown_places(call, call.namespace)
    return [preview_place(machine, each, until_ms, grace_ms=grace_ms, is_paused=is_paused) for each in places]


def list_shown_places(call: Call, namespace: str) -> list[PlaceFacts]:
    """Return the places whose files are cleaned in the namespace, or in any if it is empty."""
    places = call.node.references.list_places()
    return list({each.target: each for each in places if _is_shown(call, each, namespace)}.values())


def _is_shown(call: Call, place: PlaceFacts, namespace: str) -> bool:
    grant = call.rights.effective_grant
    may_scan = grant.may_scan(f"{place.target}/")
    if not place.namespace:  # This node lacks the declaration, so the place may belong to any namespace.
        return may_scan
    return namespace in ("", place.namespace) and (may_scan or grant.covers(place.namespace))


def preview_place(
    machine: Queries, place: PlaceFacts, until_ms: int, *, grace_ms: int, is_paused: bool, is_approved: bool = False
) -> cleanup_pb2.PlacePreview:
    """Return which files go by `until_ms`, if this grace follows their undo window.

    With `is_approved`, assume that an operator approves what waits for that.
    """
    summary = place.summary
    if summary is None:
        problem = place.problem or rows.NO_SURVEY
        description = f"its files are left out: {problem}"
        return cleanup_pb2.PlacePreview(
            place=place.location, description=description, problem=problem, may_be_more=True
        )
    orphaned_by_ms = until_ms - grace_ms
    coming = _list_coming(machine, place, summary)
    files = sum(count for at_ms, count in coming if max(at_ms, machine.clock_ms) <= orphaned_by_ms)
    is_handed_over = len(coming) == len(summary.coming)
    examples = [*(() if is_handed_over else summary.handing_over_examples), *summary.coming_examples][:files]
    excess = summary.add_up(Standing.EXCESS).files
    awaiting = excess if place.awaits_approval and not is_approved else 0
    approved = excess - awaiting
    if approved and max(summary.excess_from_ms + place.undo_window_ms, machine.clock_ms) <= orphaned_by_ms:
        files += approved
        examples += summary.examples.get(Standing.EXCESS, ())
    later = sum(count for _, count in coming) + approved - files
    unknown = list(_describe_unknown_files(machine, place, summary, orphaned_by_ms))
    clauses = [f"{counted(files, 'file')} without rows will be due for deletion in that time"]
    if later:
        clauses[0] += f", and {later:,} later"
    if awaiting:
        approve = format_inline("handler", "approve", *argument_words(place.handler))
        clauses.append(f"{approve} would add {counted(awaiting, 'file')}")
    clauses += unknown
    if is_paused:
        clauses.append("but none is deleted while cleanups are paused")
    wait = "" if is_approved and not place.problem else rows.describe_wait(place)
    return cleanup_pb2.PlacePreview(
        place=place.location,
        description="; ".join(clauses) + wait,
        files=files,
        awaiting_approval=awaiting,
        examples=[place.location + each for each in examples],
        may_be_more=bool(unknown),
    )


def _list_coming(machine: Queries, place: PlaceFacts, summary: Summary) -> list[tuple[int, int]]:
    """Return when how many files become orphans. The due ones get their resources a moment after the survey."""
    if not summary.handing_over:
        return summary.coming
    last = machine.resource(place.namespace, place.location + summary.handing_over_examples[-1])
    has_resources = isinstance(last, Resource) or (last is not None and last.cleaned_ms >= summary.ended_ms)
    return summary.coming if has_resources else [(summary.ended_ms, summary.handing_over), *summary.coming]


def _describe_unknown_files(machine: Queries, place: PlaceFacts, summary: Summary, by_ms: int) -> Iterator[str]:
    """Yield a clause for each kind of file that can become an orphan by `by_ms`, although the survey has no time."""
    if by_ms < machine.clock_ms:
        return
    # An undo window begins when a survey misses the row. A survey that is still running may have done so already.
    if summary.ended_ms + place.undo_window_ms <= by_ms:
        age = format_remaining(max(0, machine.clock_ms - summary.began_ms))
        window = f" of {format_duration(place.undo_window_ms)}" if place.undo_window_ms else ""
        yield (
            f"files whose rows were deleted since the last survey, {age} ago, are not counted,"
            f" and their undo window{window} can end in that time, too"
        )
    if unconfirmed := summary.add_up(Standing.UNCONFIRMED).files:
        yield f"not counted, either, are {counted(unconfirmed, 'file')} that can go once a row names a newer file"
