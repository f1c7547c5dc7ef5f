"""ResourceService.InspectTargets: returns the canonical targets of cleanups, and whether they are tracked or kept.

Invariants:
- An item is reported as `INVALID` only if its cleanup's parameters are rejected, or name a folder that no cleanup
  deletes. Denied access, or an unknown or disabled handler, fails the whole call, so that a caller cannot mistake it
  for `UNTRACKED`.
- A file in a place is `UNTRACKED` only if the last survey has found that no row holds it, and that it has no undo
  window. Any other is `KEPT`, which clients take as not to be deleted. If no survey can be read, the call fails.
- A caller learns no more than it could learn by acquiring the target, or by listing the whole cluster. The one
  exception is how many values name no file, in the places of its targets, which a scan needs in order to be safe.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import batched

from garbagetruck.base.references import GROUPS
from garbagetruck.base.references import Standing as Surveyed
from garbagetruck.cluster.api import access, errors, pages
from garbagetruck.cluster.api.call import ITEMS_PER_SLICE, Call
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.api.parsing import check_text
from garbagetruck.cluster.api.references import rows
from garbagetruck.cluster.api.references.folders import describe_folder, find_place_of_folder
from garbagetruck.cluster.api.rights import Rights
from garbagetruck.cluster.machine.records import CleanupSpec
from garbagetruck.cluster.machine.records.validation import HANDLER_BYTES_MAX, PARAMETER_VALUE_BYTES_MAX
from garbagetruck.cluster.machine.targets import Standing
from garbagetruck.cluster.references import RowsUnavailable
from garbagetruck.v1 import cleanup_spec_pb2, resource_pb2

STANDINGS = {each: resource_pb2.Standing.Value(f"STANDING_{each.name}") for each in Standing}
WITHOUT_ROWS = (*GROUPS["never_named"], Surveyed.LEASED, Surveyed.KEPT, Surveyed.GONE)
"""What a survey finds for a file that no row holds, and that has no undo window."""


async def inspect_targets(
    call: Call, request: resource_pb2.InspectTargetsRequest
) -> resource_pb2.InspectTargetsResponse:
    call.check_item_count("items", len(request.items))
    machine = (await call.read()).machine  # Later slices may see a newer state, but never an older one.
    response = resource_pb2.InspectTargetsResponse()
    size_bytes = 0
    has_places = not request.names_only and bool(call.node.references.list_places())
    files_in_places: dict[int, str] = {}
    for batch in batched(request.items, ITEMS_PER_SLICE):
        await call.node.budget.wait("lists")
        found = [_resolve_cleanup_or_error_message(call, each) for each in batch]
        valid = [each for each in found if isinstance(each, CleanupSpec)]
        if request.names_only:
            standings = iter([resource_pb2.STANDING_UNSPECIFIED] * len(valid))
        else:
            _require_target_access(call.rights, valid)
            standings = map(STANDINGS.__getitem__, machine.classify_targets(valid))
        targets = ["" if isinstance(each, str) else call.node.cleanups.to_current_target(each) for each in found]
        problems = [each if isinstance(each, str) else "" for each in found]
        response.targets.extend(targets)
        response.problems.extend(problems)
        response.standings.extend(resource_pb2.STANDING_INVALID if each else next(standings) for each in problems)
        size_bytes += len("".join(targets + problems).encode())
        if has_places:
            first = len(response.targets) - len(found)
            cleanups = {position: each for position, each in enumerate(found, first) if isinstance(each, CleanupSpec)}
            files_in_places |= _find_files_in_places(call, cleanups)
            size_bytes += _refuse_folders_of_places(call, cleanups, response)
        if size_bytes > pages.RESPONSE_BYTES_MAX:
            break
    if files_in_places:
        await _add_what_rows_hold(call, files_in_places, response)
        response.columns_with_missing.extend(_list_columns_with_missing(call, files_in_places.values()))
    keeps = machine.get_keep_statistics()  # Read this last, because old keeps may have been evicted during the call.
    response.keeps_remembered = keeps.remembered
    response.keeps_since_ms = keeps.complete_since_ms
    response.keeps_since_wall_ms = keeps.complete_since_ms and machine.time_of_day(keeps.complete_since_ms)
    return response


def _find_files_in_places(call: Call, cleanups: Mapping[int, CleanupSpec]) -> dict[int, str]:
    """Return the targets of those cleanups that delete a file in a place, by their position in the request."""
    references = call.node.references
    prefixes = tuple(f"{each.target}/" for each in references.list_places() if each.target)
    return {
        position: each.target
        for position, each in cleanups.items()
        if each.target.startswith(prefixes) and not find_place_of_folder(references, each)
    }


def _list_columns_with_missing(call: Call, files: Collection[str]) -> Iterator[resource_pb2.ColumnWithMissing]:
    """Yield the columns in which the last surveys of these files' places have found values that name no file."""
    places = {each.target: each for each in call.node.references.list_places() if each.target}
    for target, place in places.items():
        if place.summary and any(each.startswith(f"{target}/") for each in files):
            for column, values, missing in place.summary.columns_with_missing:
                yield resource_pb2.ColumnWithMissing(
                    place=place.location, column=column, values=values, missing=missing
                )


def _refuse_folders_of_places(
    call: Call, cleanups: Mapping[int, CleanupSpec], response: resource_pb2.InspectTargetsResponse
) -> int:
    """Mark the untracked folders in or around a place as `INVALID`. Return the bytes that this adds to the response."""
    size_bytes = 0
    for position, each in cleanups.items():
        place = find_place_of_folder(call.node.references, each)
        if place and response.standings[position] == resource_pb2.STANDING_UNTRACKED:
            response.standings[position] = resource_pb2.STANDING_INVALID
            response.targets[position] = ""
            response.problems[position] = describe_folder(place)
            size_bytes += len(response.problems[position].encode())
    return size_bytes


async def _add_what_rows_hold(
    call: Call, files: Mapping[int, str], response: resource_pb2.InspectTargetsResponse
) -> None:
    """Look up all of a request's files in places at once. `files` has their targets by position."""
    try:
        holdings = await rows.look_up(call, list(files.values()))
    except RowsUnavailable as error:
        message = f"rows hold the files of a place, but it is not known which: {error}"
        place = call.node.references.find_place_of(next(iter(files.values())))
        raise errors.from_reason(
            "HANDLER_DISABLED",
            message,
            retry_after_ms=errors.HANDLER_RETRY_MS,
            handler=error.handler,
            place=place.location if place else "",
        ) from error
    response.in_places.extend(files)
    response.held_by_rows.extend(
        position for position, target in files.items() if holdings[target].standing not in WITHOUT_ROWS
    )
    for position in response.held_by_rows:
        if response.standings[position] == resource_pb2.STANDING_UNTRACKED:
            response.standings[position] = resource_pb2.STANDING_KEPT


def _resolve_cleanup_or_error_message(call: Call, spec: cleanup_spec_pb2.CleanupSpec) -> CleanupSpec | str:
    """Return the cleanup with its canonical target, or the error message if an acquire would reject its parameters."""
    if call.rights.checked:
        _require_handler_access(call.rights, spec.handler)
    try:
        cleanup = access.resolve_cleanup(call, spec)
        for key, value in cleanup.parameters:
            if len(value) > PARAMETER_VALUE_BYTES_MAX or not (value.isascii() and value.isprintable()):
                check_text(f"cleanup.parameters[{key}]", value, PARAMETER_VALUE_BYTES_MAX)
    except CallError as error:
        if not error.field.startswith("cleanup.parameters"):
            raise
        return str(error.status().message)
    return cleanup


def _require_handler_access(rights: Rights, handler: str) -> None:
    """Refuse the call unless the grant may use this handler, and may inspect at least some targets."""
    grant = rights.grant
    if grant.handlers and handler not in grant.handlers:
        rights.deny(f"use the handler {handler[:HANDLER_BYTES_MAX]!r}", grant.handlers)
    if not (grant.cleanups or grant.covers("")):
        rights.refuse(f'grant "{grant.name}" may not inspect targets; add the targets to its `cleanups`')


def _require_target_access(rights: Rights, cleanups: Sequence[CleanupSpec]) -> None:
    """Refuse the call unless the grant covers the whole cluster, or may clean each of these targets."""
    grant = rights.grant
    if grant.covers(""):
        return
    for each in cleanups:
        if not grant.may_clean(each.target):
            rights.deny(f'inspect "{each.target}"', grant.cleanups)
