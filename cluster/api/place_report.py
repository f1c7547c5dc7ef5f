"""Compares the places that the nodes declare with those that the cluster has recorded (I19).

`status` and `handler list` learn here why nothing is deleted in a place, and `handler accept` which places it ends.

Invariants:
- A place counts as removed only if a majority of the voters has answered, and no node that answered may declare it.
- No text names a value of a row, because those are a tenant's file names.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from garbagetruck.base.commands import PROGRAM, argument_words, decode_words, encode_words, format_inline
from garbagetruck.base.durations import format_remaining
from garbagetruck.base.plurals import counted
from garbagetruck.base.reasons import WarningDetail, WarningReason
from garbagetruck.base.references import PlaceFacts
from garbagetruck.base.waits import Wait
from garbagetruck.cluster.machine.features import Features, format_members_behind, members_below_level
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.model import MemberRecord, MemberRole, RecordedPlace
from garbagetruck.cluster.notices import Notice
from garbagetruck.cluster.status import NodeStatus
from garbagetruck.v1 import cleanup_pb2

PlaceKey = tuple[str, str, str]
"""(handler, name of the declaration, target)"""

SAME_TABLES = "give every node the same [handlers] tables"


@dataclass(frozen=True, slots=True, kw_only=True)
class PlaceProblem:
    """One reason why files of a place are not deleted, or would not be under another leader."""

    place: PlaceFacts | RecordedPlace
    reason: WarningReason
    text: str
    node_id: str = ""
    """The node that has the problem, or "" if it concerns no single node."""
    advice: str = ""
    """The command that ends the problem, without the program's name."""
    holds_back: bool = True
    """False if the problem is that of a node which does not lead."""

    @property
    def is_fault(self) -> bool:
        """True if something is set up wrongly, and False if the cluster only waits for an operator's judgement."""
        return self.reason not in (WarningReason.TABLES_REBUILT, WarningReason.APPROVAL_NEEDED)

    @property
    def blocks_place(self) -> bool:
        """True if no cleanup in the place goes on. Values that await an approval hold back only their own files."""
        return self.holds_back and self.reason is not WarningReason.APPROVAL_NEEDED

    def to_warning(self) -> WarningDetail:
        return WarningDetail(self.node_id, self.reason, self.text)

    def to_notice(self) -> Notice:
        kind = Wait.PLACE if self.blocks_place else Wait.APPROVAL
        go_on = f"{PROGRAM} {self.advice}" if self.advice else ""
        return Notice(kind, self.text, f"{PROGRAM} handler list", go_on, handler=self.place.handler)


class PlaceReport:
    """The places as the responding nodes have reported them. It is valid only until the machine changes."""

    def __init__(
        self, machine: Machine, members: Sequence[MemberRecord], statuses: Mapping[str, NodeStatus], leader_id: str
    ) -> None:
        self._machine = machine
        self._members = members
        self._leader_id = leader_id
        self._recorded = {_identify(each): each for each in machine.recorded_places()}
        self._declared = {
            node_id: [each for each in status.places if each.is_declared] for node_id, status in statuses.items()
        }
        voters = [each.id for each in members if each.role is MemberRole.VOTER]
        self._voters = [each for each in voters if each in statuses]
        self._has_majority = 2 * len(self._voters) > len(voters)

    # -- For `handler accept` ---------------------------------------------------------------------------------------

    def list_recorded(self, handler: str) -> list[RecordedPlace]:
        return [each for each in self._recorded.values() if each.handler == handler]

    def list_removed(self, handler: str) -> list[RecordedPlace]:
        """Return the handler's recorded places that no node declares any more."""
        return list(filter(self._is_removed, self.list_recorded(handler)))

    def describe_disagreement(self, handler: str) -> str:
        """Say why the nodes' declarations for a handler cannot be accepted, or return "" if they can."""
        seen = {node_id: self._describe_declarations(node_id, handler) for node_id in self._declared}
        if not self._has_majority and self.list_recorded(handler):
            problem = "are too few to agree on the"
        elif len(set(seen.values())) > 1:
            problem = "do not all declare the same"
        else:
            return ""
        listing = "; ".join(f"{node_id} declares {text}" for node_id, text in seen.items())
        return f"the nodes that responded {problem} places of the handler {handler!r}: {listing}"

    def _describe_declarations(self, node_id: str, handler: str) -> str:
        own = (each for each in self._declared[node_id] if each.handler == handler)
        return ", ".join(sorted(f"{each.name} for {each.location}" for each in own)) or "none"

    def _is_removed(self, place: RecordedPlace) -> bool:
        return self._has_majority and not any(self._may_declare(node_id, place) for node_id in self._declared)

    def _may_declare(self, node_id: str, place: RecordedPlace) -> bool:
        """Return True if the node declares the place, or cannot tell the target of that declaration yet."""
        return any(
            (each.handler, each.name) == (place.handler, place.name) and each.target in (place.target, "")
            for each in self._declared[node_id]
        )

    # -- For `handler list` -----------------------------------------------------------------------------------------

    def build_place_messages(self) -> Iterator[tuple[str, cleanup_pb2.HandlerPlace]]:
        """Yield (handler, place) for each place that is recorded or declared, ordered by name."""
        places: dict[PlaceKey, PlaceFacts | RecordedPlace] = dict(self._recorded)
        for declared in self._declared.values():
            places |= {_identify(each): each for each in declared}
        blocking = {_identify(each.place): each.text for each in reversed(self.list_problems()) if each.blocks_place}
        on_leader = {_identify(each): each for each in self._declared.get(self._leader_id, ())}
        for key, place in sorted(places.items()):
            message = cleanup_pb2.HandlerPlace(
                name=place.name, location=place.location, target=place.target, blocked_because=blocking.get(key, "")
            )
            if facts := on_leader.get(key):
                message.entries = facts.entries
                message.awaiting_approval = facts.excess_values
                message.rebuilt_wait_ms = facts.rebuilt_wait_ms
            if isinstance(place, RecordedPlace) and self._is_removed(place):
                message.removed = True
                message.resources = self._machine.count_resources_of_place(place.target)
            yield place.handler, message

    # -- For `status` -----------------------------------------------------------------------------------------------

    def list_problems(self) -> list[PlaceProblem]:
        """Return the problems of all places. Of a place's problems, the one to mend first comes first."""
        found = [each for place in self._recorded.values() for each in self._find_missing_declarations(place)]
        found.extend(self._find_unrecorded_places())
        for node_id, declared in self._declared.items():
            found.extend(self._build_blocked_problem(node_id, each) for each in declared if not each.target)
        for facts in self._declared.get(self._leader_id, ()):
            if _identify(facts) in self._recorded:
                found.extend(self._find_problems_of_rows(facts))
        return found

    def _find_missing_declarations(self, place: RecordedPlace) -> Iterator[PlaceProblem]:
        reason = WarningReason.PLACE_NOT_DECLARED
        if self._is_removed(place):
            advice = _advise("accept", place.handler)
            text = (
                f"nothing is deleted in {_name_place(place)}, because no node has that declaration any more; if that was a"
                " mistake, put the declaration back; to end the place, and keep every resource that is tracked there,"
                f" run {_quote(advice)}"
            )
            yield PlaceProblem(place=place, reason=reason, text=text, advice=advice)
            return
        able = [voter for voter in self._voters if _identify(place) in map(_identify, self._declared[voter])]
        for node_id in self._declared:
            if self._may_declare(node_id, place):
                continue
            leads = node_id == self._leader_id
            text = f"{self._describe_effect(node_id, place)}: {self._describe_lack(node_id, place)}; {SAME_TABLES}"
            advice = f"leader transfer --to {able[0]}" if leads and able else ""
            if advice:
                text += f", and meanwhile let another node run the cleanups, with {_quote(advice)}"
            yield PlaceProblem(place=place, reason=reason, text=text, node_id=node_id, advice=advice, holds_back=leads)

    def _describe_effect(self, node_id: str, place: PlaceFacts | RecordedPlace) -> str:
        if node_id == self._leader_id:
            return f"cleanups wait in {_name_place(place)}"
        return f"cleanups would wait in {_name_place(place)} if {node_id} became the leader"

    def _describe_lack(self, node_id: str, place: RecordedPlace) -> str:
        who = f"the leader, {node_id}," if node_id == self._leader_id else node_id
        for each in self._declared[node_id]:
            if (each.handler, each.name) == (place.handler, place.name):
                return f"{who} has that declaration for {each.location}"
        return f"{who} lacks that declaration"

    def _find_unrecorded_places(self) -> Iterator[PlaceProblem]:
        everywhere = (each for declared in self._declared.values() for each in declared)
        unrecorded = {_identify(each): each for each in everywhere if _identify(each) not in self._recorded}
        for place in (each for each in unrecorded.values() if each.target):
            text = f"nothing is deleted in {_name_place(place)}, because the cluster has not recorded it yet"
            if behind := members_below_level(self._members, Features.references.level):
                text += f": {format_members_behind(behind, self._machine.feature_level)}; upgrade every member"
            elif other := next((each for each in self._recorded.values() if each.target == place.target), None):
                text += f": it is still recorded for handlers.{other.handler}.references.{other.name}"
            else:
                text += "; a node records it by itself, once there is a leader and its store is known"
            yield PlaceProblem(place=place, reason=WarningReason.PLACE_NOT_RECORDED, text=text)

    def _build_blocked_problem(self, node_id: str, place: PlaceFacts) -> PlaceProblem:
        return PlaceProblem(
            place=place,
            reason=WarningReason.PLACE_BLOCKED,
            text=f"{self._describe_effect(node_id, place)}: {place.problem}",
            node_id=node_id,
            holds_back=node_id == self._leader_id,
        )

    def _find_problems_of_rows(self, place: PlaceFacts) -> Iterator[PlaceProblem]:
        """Yield what the leader has learned from the database of a recorded place."""
        advice = _advise("approve", place.handler)
        if place.problem:
            yield self._build_blocked_problem(self._leader_id, place)
        if place.rebuilt_wait_ms:
            text = (
                f"nothing is deleted in {_name_place(place)} for another {format_remaining(place.rebuilt_wait_ms)},"
                " because its tables were created again, and may lack rows; put any missing rows back before then; if"
                f" none is missing, you can end the wait with {_quote(advice)}"
            )
            yield PlaceProblem(place=place, reason=WarningReason.TABLES_REBUILT, text=text, advice=advice)
        if place.excess_values:
            text = (
                f"rows have dropped more values within a day than rows_max ({place.rows_max:,}) allows in"
                f" {_name_place(place)}, so the files of {counted(place.excess_values, 'value')} are not deleted; if"
                f" that was a mistake, put the rows back; otherwise run {_quote(advice)}"
            )
            yield PlaceProblem(place=place, reason=WarningReason.APPROVAL_NEEDED, text=text, advice=advice)


def _identify(place: PlaceFacts | RecordedPlace) -> PlaceKey:
    return place.handler, place.name, place.target


def _name_place(place: PlaceFacts | RecordedPlace) -> str:
    return f"{place.location} (handlers.{place.handler}.references.{place.name})"


def _advise(verb: str, handler: str) -> str:
    return encode_words(("handler", verb, *argument_words(handler)))


def _quote(advice: str) -> str:
    return format_inline(*decode_words(advice))
