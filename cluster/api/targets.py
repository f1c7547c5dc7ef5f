"""ResourceService.InspectTargets: the canonical targets of cleanups, and whether the cluster tracks or keeps them.

Invariants:
- Only a refusal of one cleanup's parameters is an item's `INVALID`. A denial, or an unknown or disabled handler, fails
  the call, so that no caller takes it for `UNTRACKED`.
- A caller learns what it could learn by acquiring the target, or by listing the whole cluster, and no more.
"""

from collections.abc import Sequence

from garbagetruck.base.batching import batched
from garbagetruck.cluster.api import access, pages
from garbagetruck.cluster.api.call import ITEMS_PER_SLICE, Call
from garbagetruck.cluster.api.errors import CallError
from garbagetruck.cluster.api.parsing import check_text
from garbagetruck.cluster.api.rights import Rights
from garbagetruck.cluster.machine.model import CleanupSpec
from garbagetruck.cluster.machine.standings import Standing
from garbagetruck.cluster.machine.validation import HANDLER_BYTES_MAX, PARAMETER_VALUE_BYTES_MAX
from garbagetruck.v1 import cleanup_spec_pb2, resource_pb2

STANDINGS = {each: resource_pb2.Standing.Value(f"STANDING_{each.name}") for each in Standing}


async def inspect_targets(
    call: Call, request: resource_pb2.InspectTargetsRequest
) -> resource_pb2.InspectTargetsResponse:
    call.check_items("items", len(request.items))
    machine = (await call.read()).machine  # each slice sees it as it is then, which is no older
    response = resource_pb2.InspectTargetsResponse()
    size_bytes = 0
    for batch in batched(request.items, ITEMS_PER_SLICE):
        await call.node.budget.wait("lists")
        found = [_completed(call, each) for each in batch]
        valid = [each for each in found if isinstance(each, CleanupSpec)]
        if request.names_only:
            standings = iter([resource_pb2.STANDING_UNSPECIFIED] * len(valid))
        else:
            _need_targets(call.rights, valid)
            standings = map(STANDINGS.__getitem__, machine.classify_targets(valid))
        targets = ["" if isinstance(each, str) else call.node.cleanups.to_current_target(each) for each in found]
        problems = [each if isinstance(each, str) else "" for each in found]
        response.targets.extend(targets)
        response.problems.extend(problems)
        response.standings.extend(resource_pb2.STANDING_INVALID if each else next(standings) for each in problems)
        size_bytes += len("".join(targets + problems).encode())
        if size_bytes > pages.RESPONSE_BYTES_MAX:
            break
    keeps = machine.keep_statistics()  # last, because the memory may have lost keeps meanwhile
    response.keeps_remembered, response.keeps_since_ms = keeps.remembered, keeps.complete_since_ms
    response.keeps_since_wall_ms = keeps.complete_since_ms and machine.time_of_day(keeps.complete_since_ms)
    return response


def _completed(call: Call, spec: cleanup_spec_pb2.CleanupSpec) -> CleanupSpec | str:
    """The cleanup with its target, or why an acquire would refuse its parameters."""
    if call.rights.checked:
        _need_handler(call.rights, spec.handler)
    try:
        cleanup = access.completed(call, spec)
        for key, value in cleanup.parameters:
            if len(value) > PARAMETER_VALUE_BYTES_MAX or not (value.isascii() and value.isprintable()):
                check_text(f"cleanup.parameters[{key}]", value, PARAMETER_VALUE_BYTES_MAX)
    except CallError as error:
        if not error.field.startswith("cleanup.parameters"):
            raise
        return str(error.status().message)
    return cleanup


def _need_handler(rights: Rights, handler: str) -> None:
    grant = rights.grant
    if grant.handlers and handler not in grant.handlers:
        rights.deny(f"name a cleanup of the handler {handler[:HANDLER_BYTES_MAX]!r}", grant.handlers)
    if not (grant.cleanups or grant.covers("")):
        rights.refuse(f'grant "{grant.name}" may not inspect targets; list them in its `cleanups`')


def _need_targets(rights: Rights, cleanups: Sequence[CleanupSpec]) -> None:
    grant = rights.grant
    for each in () if grant.covers("") else cleanups:
        if not grant.may_clean(each.target):
            rights.deny(f'inspect "{each.target}"', grant.cleanups)
