"""Compares the places that the nodes declare with those that the cluster has recorded (I19).

`status` and `handler list` learn here why nothing is deleted in a place, and `handler accept` which places it ends.

Invariants:
- A place counts as removed only if a majority of the voters has answered, and no node that answered may declare it.
- A place is not removed before the one that replaces it is recorded, which then covers its files and has its wait.
- No text names a value of a row, because those are a tenant's file names.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from garbagetruck.base.commands import PROGRAM, argument_words, decode_words, encode_words, format_inline
from garbagetruck.base.reasons import WarningDetail, WarningReason
from garbagetruck.base.references import PlaceFacts, Standing
from garbagetruck.base.waits import Wait
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import MemberRecord, MemberRole, RecordedPlace
from garbagetruck.cluster.machine.references.place_relations import loses_cover, may_replace, to_real_location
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
        return self.reason is not WarningReason.APPROVAL_NEEDED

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


@dataclass(frozen=True, slots=True, kw_only=True)
class Removal:
    """A recorded place that no node declares any more, under its name and for its target."""

    place: RecordedPlace
    location: str
    """The place's location, or its real one if another place is written alike."""
    renamed: PlaceFacts | None
    """The declaration that every node has for the same target. It takes the place over, so the place does not end."""


class PlaceReport:
    """The places as the responding nodes have reported them. It is valid only until the machine changes."""

    def __init__(
        self, machine: Machine, members: Sequence[MemberRecord], statuses: Mapping[str, NodeStatus], leader_id: str
    ) -> None:
        self._machine = machine
        self._leader_id = leader_id
        self._recorded = {_identify(each): each for each in machine.recorded_places()}
        self._declared = {
            node_id: [each for each in status.places if each.is_declared] for node_id, status in statuses.items()
        }
        self._everywhere = [each for declared in self._declared.values() for each in declared]
        voters = [each.id for each in members if each.role is MemberRole.VOTER]
        self._voters = [each for each in voters if each in statuses]
        self._has_majority = 2 * len(self._voters) > len(voters)

    # -- For `handler accept` ---------------------------------------------------------------------------------------

    def list_recorded(self, handler: str) -> list[RecordedPlace]:
        return [each for each in self._recorded.values() if each.handler == handler]

    def list_removals(self, handler: str) -> list[Removal]:
        """Return the handler's recorded places that no node declares any more."""
        return [*filter(None, map(self._find_removal, self.list_recorded(handler)))]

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
        """List the node's declarations of the handler, and those of other handlers for the handler's places."""
        targets = {each.target for each in self.list_recorded(handler)}
        found = (
            f"{each.name if each.handler == handler else _label(each)} for {self._locate(each)}"
            for each in self._declared[node_id]
            if each.handler == handler or each.target in targets
        )
        return ", ".join(sorted(found)) or "none"

    def _find_removal(self, place: RecordedPlace) -> Removal | None:
        if not self._is_abandoned(place) or self._awaits_successor(place):
            return None
        successors = [
            next((each for each in declared if each.target == place.target), None)
            for declared in self._declared.values()
        ]
        is_agreed = len({each and _identify(each) for each in successors}) == 1
        return Removal(place=place, location=self._locate(place), renamed=successors[0] if is_agreed else None)

    def _is_abandoned(self, place: RecordedPlace) -> bool:
        return self._has_majority and not any(self._may_declare(node_id, place) for node_id in self._declared)

    def _awaits_successor(self, place: RecordedPlace) -> bool:
        """Return True if a node declares a place that may replace this one, and whose target is not recorded yet."""
        targets = {each.target for each in self._recorded.values()}
        return any(each.target and each.target not in targets and may_replace(each, place) for each in self._everywhere)

    def _locate(self, place: PlaceFacts | RecordedPlace) -> str:
        """Return the place's location, or its real one if another is written alike, as after a changed link."""
        known: tuple[PlaceFacts | RecordedPlace, ...] = (*self._recorded.values(), *self._everywhere)
        targets = {each.target for each in known if each.target and each.location == place.location}
        return to_real_location(place.target) if place.target and len(targets) > 1 else place.location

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
            if (facts := on_leader.get(key)) and facts.summary:
                message.awaiting_approval = facts.summary.add_up(Standing.EXCESS).files
            if isinstance(place, RecordedPlace) and (removal := self._find_removal(place)):
                message.removed = True
                message.location = removal.location
                message.resources = 0 if removal.renamed else self._count_resources_to_keep(place)
            yield place.handler, message

    def _count_resources_to_keep(self, place: RecordedPlace) -> int:
        """Return how many resources of a removed place `handler accept` would keep. This scans all resources."""
        ending = [each.place.target for each in self.list_removals(place.handler) if not each.renamed]
        remaining = [each.target for each in self._recorded.values() if each.target not in ending]
        found = filter(self._machine.will_be_cleaned, self._machine.overlapping_resources(place.target))
        return sum(loses_cover(each, place.target, remaining) for each in found)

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
        if removal := self._find_removal(place):
            advice = _advise("accept", place.handler)
            text = f"nothing is deleted in {removal.location} ({_label(place)}), because {self._explain(removal)}"
            yield PlaceProblem(place=place, reason=reason, text=f"{text}, run {_quote(advice)}", advice=advice)
        if self._is_abandoned(place):
            return  # Without a removal, the problem is that the successor is not recorded.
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

    def _explain(self, removal: Removal) -> str:
        """Say why a place counts as removed, and what `handler accept` would do. The command must follow."""
        place = removal.place
        if removal.renamed:
            return (
                f"the nodes declare it as {_label(removal.renamed)} now; if that was a mistake, put the name back; to"
                " let the new name take the place over"
            )
        ending = f"to end {removal.location}, and keep the resources there that no other place covers"
        namesake = next((each for each in self._everywhere if _label(each) == _label(place)), None)
        if namesake is None:
            return f"no node has that declaration any more; if that was a mistake, put the declaration back; {ending}"
        if namesake.location == place.location:
            return f"{place.location} now leads to {self._locate(namesake)}; {ending}"
        return f"the nodes have that declaration for {namesake.location}; if that is wrong, correct `place`; {ending}"

    def _describe_effect(self, node_id: str, place: PlaceFacts | RecordedPlace) -> str:
        if node_id == self._leader_id:
            return f"cleanups wait in {_name_place(place)}"
        return f"cleanups would wait in {_name_place(place)} if {node_id} became the leader"

    def _describe_lack(self, node_id: str, place: RecordedPlace) -> str:
        who = f"the leader, {node_id}," if node_id == self._leader_id else node_id
        for each in self._declared[node_id]:
            if (each.handler, each.name) == (place.handler, place.name):
                return f"{who} has that declaration for {self._locate(each)}"
        return f"{who} lacks that declaration"

    def _find_unrecorded_places(self) -> Iterator[PlaceProblem]:
        unrecorded = {_identify(each): each for each in self._everywhere if _identify(each) not in self._recorded}
        for place in (each for each in unrecorded.values() if each.target):
            text = f"cleanups wait in {_name_place(place)}, because the cluster has not recorded it yet"
            if other := next((each for each in self._recorded.values() if each.target == place.target), None):
                if (removal := self._find_removal(other)) and removal.renamed:
                    continue  # That place's own problem says the same, with the remedy.
                text += f": it is still recorded for {_label(other)}; {SAME_TABLES}"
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
        if place.awaits_approval:
            text = f"files wait for an approval in {_name_place(place)}; run {_quote(advice)}"
            yield PlaceProblem(place=place, reason=WarningReason.APPROVAL_NEEDED, text=text, advice=advice)


def _identify(place: PlaceFacts | RecordedPlace) -> PlaceKey:
    return place.handler, place.name, place.target


def _name_place(place: PlaceFacts | RecordedPlace) -> str:
    return f"{place.location} ({_label(place)})"


def _label(place: PlaceFacts | RecordedPlace) -> str:
    return f"handlers.{place.handler}.references.{place.name}"


def _advise(verb: str, handler: str) -> str:
    return encode_words(("handler", verb, *argument_words(handler)))


def _quote(advice: str) -> str:
    return format_inline(*decode_words(advice))
