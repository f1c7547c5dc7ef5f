"""Builds the status warnings about disabled handlers.

Also builds the record of a handler's store that the command `handler accept` writes (I16).
"""

from collections.abc import Iterator, Mapping, Sequence

from garbagetruck.base.commands import argument_words, decode_words, encode_words, format_inline
from garbagetruck.base.reasons import WarningDetail, WarningReason
from garbagetruck.cluster.api import errors
from garbagetruck.cluster.machine.records import HandlerStores, MemberRecord, MemberRole, StoreRecord
from garbagetruck.cluster.machine.records.outcomes import Reason, Refused
from garbagetruck.cluster.status import NodeStatus
from garbagetruck.cluster.store_comparison import (
    Records,
    Stores,
    build_updated_record,
    find_duplicate_handlers,
    get_unanimous_stores,
    name_edit,
)
from garbagetruck.v1 import cleanup_pb2

DECLARATION = "references."
"""How the name of a declaration's store begins."""


class StoreReport:
    """Compares the handlers and stores that the responding nodes have reported."""

    def __init__(self, members: Sequence[MemberRecord], statuses: Mapping[str, NodeStatus], leader_id: str) -> None:
        self._statuses = statuses
        self._leader = statuses.get(leader_id)
        voters = [each.id for each in members if each.role is MemberRole.VOTER]
        self._voters = {each: dict(statuses[each].stores) for each in voters if each in statuses}
        self._has_majority = 2 * len(self._voters) > len(voters)

    def warnings(self, records: Records) -> Iterator[tuple[WarningDetail, str]]:
        """Yield (warning, advised command) for each handler that is disabled on a node. The command may be ""."""
        for node in self._statuses.values():
            for handler, why in node.disabled_handlers:
                reason = dict(node.disabled_reasons).get(handler, WarningReason.HANDLER_DISABLED)
                advice = self.advice(handler) if node is self._leader or self._has_store_moved(handler) else ""
                if self._has_store_moved(handler):
                    reason = WarningReason.STORE_CHANGED
                    then = f"{self._describe_choice(handler, records)}, run {format_inline(*decode_words(advice))}"
                elif advice:
                    then = f"meanwhile let another node run the cleanups, with `{advice}`"
                else:
                    waits = (
                        "its cleanups wait"
                        if node is self._leader
                        else "its cleanups would wait if that node became the leader"
                    )
                    then = f"{waits}, and the node keeps retrying the handler"
                warning = f"the handler {handler!r} is disabled on {node.node_id}: {why}; {then}"
                yield WarningDetail(node.node_id, reason, warning), advice

    def advice(self, handler: str) -> str:
        """Return the command that would unblock the cleanups of a handler that is disabled on the leader, or ""."""
        if self._has_store_moved(handler):
            all_handlers = next(iter(self._voters.values()))
            return encode_words(("handler", "accept", *argument_words(*filter(self._has_store_moved, all_handlers))))
        disabled = {voter: dict(self._statuses[voter].disabled_handlers) for voter in self._voters}
        if any(
            (handler, WarningReason.ROOT_LOCKED) in self._statuses[voter].disabled_reasons for voter in self._voters
        ):
            return ""
        able = [
            voter
            for voter, stores_by_handler in self._voters.items()
            if stores_by_handler.get(handler) and handler not in disabled[voter]
        ]
        return f"leader transfer --to {min(able, key=lambda each: len(disabled[each]))}" if able else ""

    def duplicate_handler_warnings(self) -> Iterator[str]:
        """Yield a warning if two of the leader's handlers use one store, but have different targets for the same data.

        Each handler is compared with the first handler that uses the store.
        """
        for place, one, other in find_duplicate_handlers(dict(self._leader.stores) if self._leader else {}):
            yield (
                f"the handlers {one!r} and {other!r} both use {place} under different targets, so neither"
                " sees the other's leases and keeps; use only one of them for the same data"
            )

    def build_accepted_stores_record(
        self, handler: str, records: Records
    ) -> tuple[HandlerStores, cleanup_pb2.AcceptedStores]:
        """Return the handler's new record with the stores that the voters see, and a summary of the change.

        Raise `CallError` unless a majority of the voters answered, and all of these see the same stores.
        """
        if not (stores := self._agreed_stores(handler)):
            listing = "; ".join(
                f"{voter} {_describe_stores(stores_by_handler.get(handler))}"
                for voter, stores_by_handler in self._voters.items()
            )
            problem = "do not all see the same" if self._has_majority else "are too few to agree on the"
            message = (
                f"the voting nodes that responded {problem} stores of the handler {handler!r}: {listing}; see `status`"
            )
            raise build_disagreement_error(message)
        before = records[handler].stores if handler in records else ()
        changed = not {*stores} <= {*before}
        spellings = {each.spelling for each in stores}
        row = build_updated_record(handler, records, stores, only=changed)
        remaining = tuple(each for each in row.stores if each in stores or not is_declaration(each))
        return HandlerStores(handler, remaining, row.revision), cleanup_pb2.AcceptedStores(
            name=handler,
            changed=changed or remaining != row.stores,
            places=_store_locations(stores),
            keeps_lost=[each.place for each in before if changed and each.prefix and each.spelling not in spellings],
        )

    def lacks_handler(self, handler: str) -> bool:
        """Return True if a majority of the voters answered, and no node that answered has the handler."""
        return self._has_majority and not any(handler in dict(each.stores) for each in self._statuses.values())

    def _describe_choice(self, handler: str, records: Records) -> str:
        """Say when to undo the change of a handler's stores, and when to accept it. The command must follow."""
        recorded = records[handler].stores if handler in records else ()
        if edit := name_edit(recorded, self._agreed_stores(handler)):
            return (
                "if that was a mistake, put the earlier configuration back; if existing resources should be cleaned"
                f" with the changed {edit}"
            )
        return (
            "if the handler's location was changed by mistake, put that back; if the data has moved to the new location"
        )

    def _agreed_stores(self, handler: str) -> Stores:
        """Return the stores that the voting nodes see for this handler.

        Return () unless a majority of the voters answered, and all that answered see the same stores.
        """
        return get_unanimous_stores(handler, self._voters.values()) if self._has_majority else ()

    def _has_store_moved(self, handler: str) -> bool:
        """Return True if the handler's stores have moved to a new location that no operator has accepted yet.

        That is the case if the voting nodes all see the same stores, but have all disabled the handler.
        """
        is_disabled = (handler in dict(self._statuses[voter].disabled_handlers) for voter in self._voters)
        return bool(self._agreed_stores(handler)) and all(is_disabled)


def build_disagreement_error(message: str) -> errors.CallError:
    return errors.from_refusal(Refused(Reason.STORES_DIFFER, message, "handlers", metadata=(("advice", "status"),)))


def is_declaration(store: StoreRecord) -> bool:
    """Return True if the store stands for a part of a declaration of an `sql` handler's references."""
    return store.name.startswith(DECLARATION) and not store.prefix


def _store_locations(stores: Stores) -> list[str]:
    return [each.place for each in stores if each.prefix] or [*dict.fromkeys(each.place for each in stores)]


def _describe_stores(stores: Stores | None) -> str:
    """Describe which stores one voter sees for a handler, as part of an error message."""
    if not stores:
        return "lacks the handler" if stores is None else "cannot reach its stores"
    ids = "".join(f" (id {each.id})" for each in stores if each.id)
    return f"sees {', '.join(_store_locations(stores))}{ids}"
