"""The implementation of `Truck.inspect_targets`, and the records that it returns.

A scan may inspect millions of targets, so this module does as little work as possible for each target.
"""

from collections.abc import Sequence
from enum import StrEnum
from itertools import compress
from typing import NamedTuple

from garbagetruck.client.connection.caller import Caller
from garbagetruck.client.errors import ServerFault
from garbagetruck.client.records.leases import Cleanup, OneCleanup
from garbagetruck.client.records.translate import parse_cleanup_argument, write_cleanup_to_message
from garbagetruck.v1 import resource_pb2

ITEMS_PER_REQUEST_MAX = 1_000
REQUEST_BYTES_MAX = 1 << 20


class Standing(StrEnum):
    """Whether the cluster tracks a target as temporary, or has recorded it as kept.

    If both apply, `TRACKED` is used.
    """

    UNSPECIFIED = "unspecified"
    """The target was not looked up, because the call had `names_only`."""
    UNTRACKED = "untracked"
    """The cluster has no record of the target. The target may still be in use."""
    TRACKED = "tracked"
    """A resource in any namespace owns the target, a folder above it, or something inside it."""
    KEPT = "kept"
    """The cluster remembers a keep of the target, of a folder above it, or of something inside it.

    A file that rows hold has this standing, too, unless it is tracked. `Inspection.held_by_rows` tells them apart.
    """
    INVALID = "invalid"
    """The cleanup's parameters are invalid, or name a folder in or around a place whose files rows hold."""


class TargetStanding(NamedTuple):
    """The target that one cleanup would delete, and whether the cluster tracks or keeps that target."""

    target: str
    """The target in its canonical form, or "" if the cleanup was classified as `INVALID`."""
    standing: Standing
    problem: str = ""
    """The reason why the target was classified as `INVALID`, and otherwise ""."""


class ColumnWithMissing(NamedTuple):
    """A declared column, some of whose values named no file of its place at the last survey."""

    place: str
    column: str
    values: int
    missing: int


class Inspection(list[TargetStanding]):
    """The result of `Truck.inspect_targets`: a list with one `TargetStanding` for each cleanup, in the same order.

    The list's attributes show whether the cluster may have forgotten that some targets were kept (made permanent).
    """

    keeps_remembered: bool = True
    """True if the cluster remembers keeps. If it does not, a kept target is reported as `UNTRACKED`."""
    keeps_since_ms: int = 0
    """The cluster time from which all keeps are remembered, or 0 if no keep was ever forgotten.

    A target that was kept earlier may be reported as `UNTRACKED`.
    """
    keeps_since_wall_ms: int = 0
    """`keeps_since_ms` in milliseconds since 1970, or 0 if unknown."""
    in_places: frozenset[str] = frozenset()
    """The targets in a place whose files rows hold."""
    held_by_rows: frozenset[str] = frozenset()
    """Those of them that the last survey has found held, has found in their undo window, or has not seen."""
    columns_with_missing: tuple[ColumnWithMissing, ...] = ()
    """The columns of those places that have values which name no file. Such files may be there under other names."""


_STANDINGS = {resource_pb2.Standing.Value(f"STANDING_{each.name}"): each for each in Standing}
_INVALID_UTF8 = TargetStanding(
    "", Standing.INVALID, "cleanup.parameters: is not valid UTF-8; use names that are valid UTF-8"
)


async def inspect_targets(
    caller: Caller, given: Sequence[OneCleanup], timeout: float | None, *, names_only: bool
) -> Inspection:
    """Look up the cleanups' targets in as many requests as needed. See `Truck.inspect_targets`."""
    cleanups = parse_cleanup_argument(given)
    inspection = Inspection()
    is_sendable = [_has_utf8_parameters(each) for each in cleanups]
    sent = list(compress(cleanups, is_sendable))
    while len(inspection) < len(sent):
        request = _build_request(sent[len(inspection) : len(inspection) + ITEMS_PER_REQUEST_MAX], names_only=names_only)
        answer = await caller.connection.call(
            lambda stubs: stubs.resource.InspectTargets,
            request,
            timeout_s=caller.resolve_timeout_s(timeout),
            mutates=False,
        )
        _append_target_results(inspection, answer.message)
    answers = iter(inspection.copy())
    inspection[:] = [next(answers) if was_sent else _INVALID_UTF8 for was_sent in is_sendable]
    return inspection


def merge_columns(
    earlier: Sequence[ColumnWithMissing], later: Sequence[ColumnWithMissing]
) -> tuple[ColumnWithMissing, ...]:
    """Join the columns of two answers. If both have a place, the later one counts."""
    places = {each.place for each in later}
    return (*(each for each in earlier if each.place not in places), *later)


def _has_utf8_parameters(cleanup: Cleanup) -> bool:
    """Return False if a parameter cannot be encoded as UTF-8, as with some file names. Protobuf cannot send it."""
    try:
        "".join(cleanup.parameters.values()).encode()
    except UnicodeEncodeError:
        return False
    except TypeError:
        pass  # A parameter is not a string. `_build_request` raises a clear error for that.
    return True


def _build_request(cleanups: Sequence[Cleanup], *, names_only: bool) -> resource_pb2.InspectTargetsRequest:
    """Build a request for as many of the first cleanups as fit. Raises `InvalidArgument` for an invalid cleanup."""
    request = resource_pb2.InspectTargetsRequest(names_only=names_only)
    items = request.items
    for each in cleanups:
        write_cleanup_to_message(each, items.add())
    while len(items) > 1 and request.ByteSize() > REQUEST_BYTES_MAX:
        del items[len(items) // 2 :]
    return request


def _append_target_results(inspection: Inspection, response: resource_pb2.InspectTargetsResponse) -> None:
    """Append the response's result for each target to `inspection`.

    This also updates the attributes of `inspection` that show how far back the cluster remembers kept targets.
    """
    if not response.standings or not _STANDINGS.keys() >= set(response.standings):
        raise ServerFault(
            f"node {response.header.node_id} sent a result that this client cannot read; upgrade the client"
        )
    standings = map(_STANDINGS.__getitem__, response.standings)
    inspection += map(TargetStanding._make, zip(response.targets, standings, response.problems, strict=True))
    inspection.in_places |= {response.targets[position] for position in response.in_places}
    inspection.held_by_rows |= {response.targets[position] for position in response.held_by_rows}
    found = (ColumnWithMissing(it.place, it.column, it.values, it.missing) for it in response.columns_with_missing)
    inspection.columns_with_missing = merge_columns(inspection.columns_with_missing, tuple(found))
    inspection.keeps_remembered &= response.keeps_remembered
    if response.keeps_since_ms > inspection.keeps_since_ms:
        inspection.keeps_since_ms = response.keeps_since_ms
        inspection.keeps_since_wall_ms = response.keeps_since_wall_ms
