"""Tells `Preview` which files deleted rows will hand over. Such a file has no resource during its undo window (I19).

Invariant: a caller learns of a place only if it may scan the place, or may see all of the place's namespace.
"""

import asyncio

from garbagetruck.base.commands import argument_words, format_inline
from garbagetruck.base.plurals import counted
from garbagetruck.base.references import Outlook, PlaceFacts
from garbagetruck.cluster.api import rows
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.references import RowsUnavailable
from garbagetruck.v1 import cleanup_pb2


async def preview_places(call: Call, within_ms: int) -> list[cleanup_pb2.PlacePreview]:
    """Return the preview of each place whose files are cleaned in the call's namespace."""
    places = [each for each in call.node.references.list_places() if _is_shown(call, each)]
    return [await _preview_place(call, each, within_ms) for each in places]


def _is_shown(call: Call, place: PlaceFacts) -> bool:
    grant = call.rights.effective_grant
    may_scan = grant.may_scan(f"{place.target}/")
    if not place.namespace:  # This node lacks the declaration, so the place may belong to any namespace.
        return may_scan
    return place.namespace == call.namespace and (may_scan or grant.covers(call.namespace))


async def _preview_place(call: Call, place: PlaceFacts, within_ms: int) -> cleanup_pb2.PlacePreview:
    try:
        async with asyncio.timeout(call.timeout_s * rows.TIMEOUT_SHARE):
            outlook = await call.node.references.look_ahead(place.handler, place.name, within_ms)
    except (RowsUnavailable, TimeoutError) as error:
        problem = str(error) or "it has not answered in time"
        description = f"the files of deleted rows are left out, because the database cannot be asked: {problem}"
        return cleanup_pb2.PlacePreview(place=place.location, description=description, problem=problem)
    return cleanup_pb2.PlacePreview(
        place=place.location,
        description=_describe_outlook(place, outlook),
        files=outlook.files,
        awaiting_approval=outlook.awaiting_approval,
        is_partial=outlook.is_partial,
        examples=[place.location + each for each in outlook.paths],
    )


def _describe_outlook(place: PlaceFacts, outlook: Outlook) -> str:
    at_least = "at least " if outlook.is_partial else ""
    description = "no deleted row hands a file over for cleanup in that time"
    if outlook.files or outlook.is_partial:
        description = f"deleted rows hand over {at_least}{counted(outlook.files, 'file')} for cleanup in that time"
    if outlook.awaiting_approval:
        approve = format_inline("handler", "approve", *argument_words(place.handler))
        description += f"; {approve} would add {at_least}{counted(outlook.awaiting_approval, 'file')}"
    return description + rows.describe_wait_of_dropped(place)
