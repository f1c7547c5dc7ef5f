"""Tells `Preview` which files of a place will go. Such a file has no resource during its undo window (I19).

Invariant: a caller learns of a place only if it may scan the place, or may see all of the place's namespace.
"""

from garbagetruck.base.commands import argument_words, format_inline
from garbagetruck.base.plurals import counted
from garbagetruck.base.references import PlaceFacts, Standing
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.references import rows
from garbagetruck.v1 import cleanup_pb2


def preview_places(call: Call, until_ms: int) -> list[cleanup_pb2.PlacePreview]:
    """Return the preview of each place whose files are cleaned in the call's namespace."""
    places = {each.target: each for each in call.node.references.list_places() if _is_shown(call, each)}
    return [_preview_place(each, until_ms) for each in places.values()]


def _is_shown(call: Call, place: PlaceFacts) -> bool:
    grant = call.rights.effective_grant
    may_scan = grant.may_scan(f"{place.target}/")
    if not place.namespace:  # This node lacks the declaration, so the place may belong to any namespace.
        return may_scan
    return place.namespace == call.namespace and (may_scan or grant.covers(call.namespace))


def _preview_place(place: PlaceFacts, until_ms: int) -> cleanup_pb2.PlacePreview:
    summary = place.summary
    if summary is None:
        problem = place.problem or rows.NO_SURVEY
        description = f"its files are left out: {problem}"
        return cleanup_pb2.PlacePreview(place=place.location, description=description, problem=problem)
    files = sum(count for at_ms, count in summary.going if at_ms <= until_ms)
    due = summary.add_up(Standing.DUE).files
    excess = summary.add_up(Standing.EXCESS).files
    description = f"{counted(files, 'file')} without rows will be due for deletion in that time"
    if due:
        description += f", of which {due:,} may be among the cleanups already"
    if excess and place.awaits_approval:
        approve = format_inline("handler", "approve", *argument_words(place.handler))
        description += f"; {approve} would add {counted(excess, 'file')}"
    elif excess:
        description += f"; the next survey adds the {counted(excess, 'file')} of an approval"
    examples = [*summary.examples.get(Standing.DUE, ()), *summary.examples.get(Standing.WAITING, ())][:files]
    return cleanup_pb2.PlacePreview(
        place=place.location,
        description=description + rows.describe_wait(place),
        files=files,
        awaiting_approval=excess if place.awaits_approval else 0,
        examples=[place.location + each for each in examples],
    )
