"""What `status` advises when a node cleans nothing with a handler, and what accepting a store records (I16)."""

import shlex
from collections.abc import Iterator, Mapping, Sequence

from garbagetruck.base.reasons import WarningDetail, WarningReason
from garbagetruck.cluster.api import errors
from garbagetruck.cluster.machine.model import HandlerStores, MemberRecord, MemberRole
from garbagetruck.cluster.machine.outcomes import Reason, Refused
from garbagetruck.cluster.status import NodeStatus
from garbagetruck.cluster.store_comparison import (
    Records,
    Stores,
    build_updated_record,
    find_duplicate_handlers,
    get_unanimous_stores,
)
from garbagetruck.v1 import cleanup_pb2


class StoreReport:
    """The handlers of the nodes that have answered."""

    def __init__(self, members: Sequence[MemberRecord], heard: Mapping[str, NodeStatus], leader_id: str) -> None:
        self._heard = heard
        self._leader = heard.get(leader_id)
        voters = [each.id for each in members if each.role is MemberRole.VOTER]
        self._voters = {each: dict(heard[each].stores) for each in voters if each in heard}
        self._has_majority = 2 * len(self._voters) > len(voters)

    def warnings(self) -> Iterator[tuple[WarningDetail, str]]:
        """One for each handler that is disabled on a node, with the command that it advises, if any."""
        for node in self._heard.values():
            for handler, why in node.disabled_handlers:
                reason = dict(node.disabled_reasons).get(handler, WarningReason.HANDLER_DISABLED)
                advice = self.advice(handler) if node is self._leader or self._has_moved(handler) else ""
                if self._has_moved(handler):
                    reason = WarningReason.STORE_CHANGED
                    then = f"put that back, or, if its things have moved there, run `garbagetruck {advice}`"
                elif advice:
                    then = f"meanwhile let another node clean, with `garbagetruck {advice}`"
                else:
                    waits = "its cleanups wait" if node is self._leader else "its cleanups would wait if that node led"
                    then = f"{waits}, and it is tried again by itself"
                warning = f"the handler {handler!r} is disabled on {node.node_id}: {why}; {then}"
                yield WarningDetail(node.node_id, reason, warning), advice

    def advice(self, handler: str) -> str:
        """The command after which the cleanups go on that the leader leaves waiting; "" if there is none."""
        if self._has_moved(handler):
            return shlex.join(["handler", "accept", *filter(self._has_moved, next(iter(self._voters.values())))])
        disabled = {voter: dict(self._heard[voter].disabled_handlers) for voter in self._voters}
        if any((handler, WarningReason.ROOT_LOCKED) in self._heard[voter].disabled_reasons for voter in self._voters):
            return ""
        able = [
            voter for voter, sights in self._voters.items() if sights.get(handler) and handler not in disabled[voter]
        ]
        return f"leader transfer --to {min(able, key=lambda each: len(disabled[each]))}" if able else ""

    def second_names(self) -> Iterator[str]:
        for place, one, other in find_duplicate_handlers(dict(self._leader.stores) if self._leader else {}):
            yield (
                f"the handlers {one!r} and {other!r} both lead to {place}, and give one thing two targets, so neither"
                " sees the other's leases and keeps; use only one of them for each thing"
            )

    def accepted(self, handler: str, records: Records) -> tuple[HandlerStores, cleanup_pb2.AcceptedStores]:
        """The handler's next row, and what that changes. Raises `CallError` unless the voters agree."""
        if not (stores := self._agreed(handler)):
            told = "; ".join(f"{voter} {_sight(sights.get(handler))}" for voter, sights in self._voters.items())
            problem = "do not all see the same" if self._has_majority else "are too few to agree on the"
            message = f"the voters that answer {problem} stores of the handler {handler!r}: {told}; see `status`"
            raise errors.of_refusal(Refused(Reason.STORES_DIFFER, message, "handlers"))
        before = records[handler].stores if handler in records else ()
        changed = not {*stores} <= {*before}
        spellings = {each.spelling for each in stores}
        return build_updated_record(handler, records, stores, only=changed), cleanup_pb2.AcceptedStores(
            name=handler,
            changed=changed,
            places=_places(stores),
            keeps_lost=[each.place for each in before if changed and each.prefix and each.spelling not in spellings],
        )

    def _agreed(self, handler: str) -> Stores:
        return get_unanimous_stores(handler, self._voters.values()) if self._has_majority else ()

    def _has_moved(self, handler: str) -> bool:
        """Whether all voters reach the same stores, and none may clean them."""
        is_disabled = (handler in dict(self._heard[voter].disabled_handlers) for voter in self._voters)
        return bool(self._agreed(handler)) and all(is_disabled)


def _places(stores: Stores) -> list[str]:
    return [each.place for each in stores if each.prefix] or [each.place for each in stores]


def _sight(stores: Stores | None) -> str:
    if not stores:
        return "lacks the handler" if stores is None else "cannot reach them"
    ids = "".join(f" (id {each.id})" for each in stores if each.id)
    return f"sees {', '.join(_places(stores))}{ids}"
