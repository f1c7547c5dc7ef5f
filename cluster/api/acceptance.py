"""`CleanupService.AcceptStores`: records the stores that the voters see now, and settles their places (I16, I19).

Invariants:
- A declaration is ended only if the request names its place, so a caller that has not shown it to its user ends none.
- A place is taken over only if the request names it and its rival, and accepts nothing else. So nobody on a staging
  cluster takes production's place while accepting another change.
- Every step can be repeated, and a call that stops between two steps leaves cleanups waiting.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace

from garbagetruck.base.references import PlaceFacts
from garbagetruck.cluster.api import errors
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.cluster import fetch_all_statuses
from garbagetruck.cluster.api.parsing import OTHER_BYTES_MAX, check_text
from garbagetruck.cluster.api.references.report import PlaceReport
from garbagetruck.cluster.api.stores import StoreReport, build_disagreement_error, is_declaration
from garbagetruck.cluster.machine.records import HandlerStores
from garbagetruck.cluster.machine.records.operations import EndPlace, OverruleRival, RecordStores
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, PlaceEnded, Reason, Refused
from garbagetruck.cluster.machine.records.validation import HANDLER_BYTES_MAX
from garbagetruck.cluster.store_comparison import Records
from garbagetruck.v1 import cleanup_pb2


@dataclass(frozen=True, slots=True)
class Acceptance:
    """What the call is about to do for one handler."""

    row: HandlerStores
    answer: cleanup_pb2.AcceptedStores
    removals: list[PlaceFacts]


async def accept_stores(call: Call, request: cleanup_pb2.AcceptStoresRequest) -> cleanup_pb2.AcceptStoresResponse:
    call.check_item_count("handlers", len(request.handlers))
    for position, shown in enumerate(request.take_over):
        check_text(f"take_over[{position}].target", shown.target, OTHER_BYTES_MAX)
        check_text(f"take_over[{position}].rival", shown.rival, OTHER_BYTES_MAX)
    machine = (await call.read()).machine
    members = machine.members()
    statuses = await fetch_all_statuses(call, members)
    records = machine.stores()
    stores = StoreReport(members, statuses, "")
    places = PlaceReport(machine, members, statuses, "")
    known = {name: None for status in statuses.values() for name, _ in status.stores}
    for name in request.handlers:
        is_repeated = bool(request.end_places) and name in records
        if name not in known and not (places.list_recorded(name) or _has_declaration(name, records) or is_repeated):
            raise errors.unknown_handler(name[:HANDLER_BYTES_MAX], tuple(known), field="handlers")
    plans = [_plan(each, records, stores, places) for each in dict.fromkeys(request.handlers)]
    _require_consent([removal for each in plans for removal in each.removals], request.end_places)
    rivals = {each.target: each.rival for each in request.take_over}
    is_alone = not any(each.answer.changed or each.removals for each in plans)
    if rows := tuple(each.row for each in plans if each.answer.changed):
        await call.submit(RecordStores(call.entered_ms, "", call.resolve_actor_name(), rows), Acknowledged)
    for each in plans:
        await _end_declarations(call, each)
        if is_alone:
            await _take_over(call, places.list_recorded(each.answer.name), rivals, each.answer)
    return cleanup_pb2.AcceptStoresResponse(handlers=[each.answer for each in plans])


def _has_declaration(handler: str, records: Records) -> bool:
    return handler in records and any(map(is_declaration, records[handler].stores))


def _plan(handler: str, records: Records, stores: StoreReport, places: PlaceReport) -> Acceptance:
    """Decide what accepting a handler does. Raise `CallError` unless the voters agree."""
    if disagreement := places.describe_disagreement(handler):
        raise build_disagreement_error(f"{disagreement}; see `status`")
    before = records.get(handler, HandlerStores(handler))
    removals = [replace(each, location=places.locate(each)) for each in places.list_removals(handler)]
    if stores.lacks_handler(handler):
        remaining = tuple(each for each in before.stores if not is_declaration(each))
        answer = cleanup_pb2.AcceptedStores(name=handler, changed=remaining != before.stores)
        return Acceptance(HandlerStores(handler, remaining, before.revision + 1), answer, removals)
    row, answer = stores.build_accepted_stores_record(handler, records)
    return Acceptance(row, answer, removals)


def _require_consent(removals: list[PlaceFacts], allowed: Collection[str]) -> None:
    for each in removals:
        if each.target not in allowed:
            message = (
                f"this would end references.{each.name} for {each.location}, which the handler {each.handler!r} no"
                " longer declares as it was recorded, but the request does not name it; run `handler accept` again,"
                " which shows the place first"
            )
            raise errors.from_refusal(Refused(Reason.STORES_DIFFER, message, "end_places"))


async def _end_declarations(call: Call, plan: Acceptance) -> None:
    for each in plan.removals:
        ending = EndPlace(call.entered_ms, "", call.resolve_actor_name(), each.target, each.handler, each.name)
        ended = await call.submit(ending, PlaceEnded)
        plan.answer.ended.add(name=each.name, location=each.location, kept=ended.kept)
        plan.answer.changed = True


async def _take_over(
    call: Call, places: list[PlaceFacts], shown: Mapping[str, str], answer: cleanup_pb2.AcceptedStores
) -> None:
    """Overrule the rivals of those places that `shown` names, and add them to the answer."""
    for each in {each.target: each for each in places if each.rival and shown.get(each.target)}.values():
        if shown[each.target] != each.rival:
            message = f"{each.rival} has marked {each.location}, not the cluster that was shown; check `status` again"
            raise errors.from_refusal(Refused(Reason.STORES_DIFFER, message, "take_over"))
        overruling = OverruleRival(call.entered_ms, "", call.resolve_actor_name(), each.target, each.rival)
        await call.submit(overruling, Acknowledged)
        answer.taken_over.append(each.location)
        answer.changed = True
