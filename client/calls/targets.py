"""`Truck.inspect_targets`, and its records. It serves millions of items, so it does little for each."""

from collections.abc import Sequence
from enum import StrEnum
from itertools import compress
from typing import NamedTuple

from garbagetruck.client.connection.caller import Caller
from garbagetruck.client.errors import FeatureNotBuilt, ServerFault
from garbagetruck.client.records import Cleanup, OneCleanup
from garbagetruck.client.records.translate import cleanups_of, write_cleanup
from garbagetruck.v1 import resource_pb2

ITEMS_PER_REQUEST_MAX = 1_000
REQUEST_BYTES_MAX = 1 << 20


class Standing(StrEnum):
    """What the cluster knows of a target. `TRACKED` goes before `KEPT`."""

    UNSPECIFIED = "unspecified"
    """Not looked up, because of `names_only`."""
    UNTRACKED = "untracked"
    """The cluster knows nothing of it. It may well be in use."""
    TRACKED = "tracked"
    """A resource of any namespace owns it, a folder above it, or something within it."""
    KEPT = "kept"
    """The cluster remembers a keep of it, of a folder above it, or of something within it."""
    INVALID = "invalid"
    """An acquire would refuse the cleanup's parameters."""


class TargetStanding(NamedTuple):
    """What one cleanup would delete, and what the cluster knows of that."""

    target: str
    """Canonical; empty if the standing is `INVALID`."""
    standing: Standing
    problem: str = ""
    """Why the standing is `INVALID`."""


class Inspection(list[TargetStanding]):
    """The standings in the order of the cleanups, and how far the memory of keeps reached for all of them."""

    keeps_remembered: bool = True
    """If not, a kept target is `UNTRACKED`."""
    keeps_since_ms: int = 0
    """A target that was kept before this cluster time may be `UNTRACKED`. 0: no keep was ever forgotten."""
    keeps_since_wall_ms: int = 0
    """The same in milliseconds since 1970; 0: not known."""


_STANDINGS = {resource_pb2.Standing.Value(f"STANDING_{each.name}"): each for each in Standing}
_NOT_TEXT = TargetStanding("", Standing.INVALID, "cleanup.parameters: is not valid UTF-8; use names that are")


async def inspect_targets(
    caller: Caller, given: Sequence[OneCleanup], timeout: float | None, *, names_only: bool
) -> Inspection:
    cleanups = cleanups_of(given)
    found = Inspection()
    is_text = [_is_text(each) for each in cleanups]
    sent = list(compress(cleanups, is_text))
    while len(found) < len(sent):
        request = _request(sent[len(found) : len(found) + ITEMS_PER_REQUEST_MAX], names_only=names_only)
        try:
            answer = await caller.connection.call(
                lambda stubs: stubs.resource.InspectTargets, request, timeout_s=caller.within_s(timeout), mutates=False
            )
        except FeatureNotBuilt as error:
            raise FeatureNotBuilt("the node cannot inspect targets; upgrade every node to version 0.3") from error
        _add(found, answer.message)
    answers = iter(found.copy())
    found[:] = [next(answers) if was_sent else _NOT_TEXT for was_sent in is_text]
    return found


def _is_text(cleanup: Cleanup) -> bool:
    """False for a file's name with odd bytes, which protobuf cannot send."""
    try:
        "".join(cleanup.parameters.values()).encode()
    except UnicodeEncodeError:
        return False
    except TypeError:
        pass  # a mistake of the program, which `_request` raises
    return True


def _request(cleanups: Sequence[Cleanup], *, names_only: bool) -> resource_pb2.InspectTargetsRequest:
    """A request for as many of the first cleanups as fit. Raises `InvalidArgument`."""
    request = resource_pb2.InspectTargetsRequest(names_only=names_only)
    items = request.items
    for each in cleanups:
        write_cleanup(each, items.add())
    while len(items) > 1 and request.ByteSize() > REQUEST_BYTES_MAX:
        del items[len(items) // 2 :]
    return request


def _add(found: Inspection, response: resource_pb2.InspectTargetsResponse) -> None:
    if not response.standings or not _STANDINGS.keys() >= set(response.standings):
        raise ServerFault(f"node {response.header.node_id} gave no standing that this client knows; upgrade the client")
    standings = map(_STANDINGS.__getitem__, response.standings)
    found += map(TargetStanding._make, zip(response.targets, standings, response.problems, strict=True))
    found.keeps_remembered &= response.keeps_remembered
    if response.keeps_since_ms > found.keeps_since_ms:
        found.keeps_since_ms, found.keeps_since_wall_ms = response.keeps_since_ms, response.keeps_since_wall_ms
