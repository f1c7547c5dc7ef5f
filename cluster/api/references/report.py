"""Compares the declarations of places that the nodes have with those that the cluster has recorded (I19).

`status` and `handler list` learn here how each place stands, and `handler accept` which declarations it ends.

Invariants:
- A declaration counts as removed only if a majority of the voters has answered, and no node that answered may have it.
- It is not removed before the one that replaces it is recorded, so its files are never without protection.
- Surveys are read from the replicated state, because a node of the previous release reports none.
- No text names a value of a row, because those are a tenant's file names.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from garbagetruck.base.commands import PROGRAM, argument_words, decode_words, encode_words, format_inline
from garbagetruck.base.plurals import counted
from garbagetruck.base.reasons import WarningDetail, WarningReason
from garbagetruck.base.references import GROUPS, PlaceFacts, Standing
from garbagetruck.base.waits import Wait
from garbagetruck.cluster.api.references.surveys import build_survey_message
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import MemberRecord, MemberRole
from garbagetruck.cluster.machine.records.operations import ApproveSurvey
from garbagetruck.cluster.machine.references.place_relations import loses_cover, may_replace, to_real_location
from garbagetruck.cluster.notices import Notice
from garbagetruck.cluster.references import read_summary
from garbagetruck.cluster.status import NodeStatus
from garbagetruck.v1 import cleanup_pb2

PlaceKey = tuple[str, str, str]
"""(handler, name of the declaration, target)"""

SAME_TABLES = "give every node the same [handlers] tables"


@dataclass(frozen=True, slots=True, kw_only=True)
class PlaceProblem:
    """One reason why files of a place are not deleted, or would not be under another leader."""

    place: PlaceFacts
    reason: WarningReason
    text: str
    node_id: str = ""
    """The node that has the problem, or "" if it concerns no single node."""
    advice: str = ""
    """The command that ends the problem, without the program's name."""
    holds_back: bool = True
    """False if deletions go on: the problem is that of a node which does not lead, or only returns wait."""

    @property
    def is_fault(self) -> bool:
        """True if something is set up wrongly, and False if the cluster only waits for an operator's judgement."""
        return self.reason is not WarningReason.APPROVAL_NEEDED

    @property
    def blocks_place(self) -> bool:
        """True if no cleanup in the place goes on. An approval has a kind of wait of its own."""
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
        self._leader_id = leader_id
        self._recorded = {_identify(each): each for each in _list_recorded(machine)}
        self._declared = {
            node_id: [each for each in status.places if each.is_declared] for node_id, status in statuses.items()
        }
        self._everywhere = [each for declared in self._declared.values() for each in declared]
        voters = [each.id for each in members if each.role is MemberRole.VOTER]
        self._voters = [each for each in voters if each in statuses]
        self._has_majority = 2 * len(self._voters) > len(voters)

    # -- For `handler accept` ---------------------------------------------------------------------------------------

    def list_recorded(self, handler: str) -> list[PlaceFacts]:
        return [each for each in self._recorded.values() if each.handler == handler]

    def list_removals(self, handler: str) -> list[PlaceFacts]:
        """Return the handler's recorded declarations that no node has any more."""
        return [each for each in self.list_recorded(handler) if self._is_removed(each)]

    def find_undo_window_ms(self, place: PlaceFacts) -> int:
        return max((each.undo_window_ms for each in self._everywhere if each.target == place.target), default=0)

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
            f"{each.name if each.handler == handler else _label(each)} for {self.locate(each)}"
            for each in self._declared[node_id]
            if each.handler == handler or each.target in targets
        )
        return ", ".join(sorted(found)) or "none"

    def _is_removed(self, place: PlaceFacts) -> bool:
        return _identify(place) in self._recorded and self._is_abandoned(place) and not self._awaits_successor(place)

    def _is_abandoned(self, place: PlaceFacts) -> bool:
        return self._has_majority and not any(self._may_declare(node_id, place) for node_id in self._declared)

    def _awaits_successor(self, place: PlaceFacts) -> bool:
        """Return True if a node has a declaration that may replace this one, and that is not recorded yet."""
        unrecorded = (each for each in self._everywhere if each.target and _identify(each) not in self._recorded)
        return any(may_replace(each, place) for each in unrecorded)

    def _list_sharing(self, place: PlaceFacts) -> list[str]:
        """Return the labels of the place's other recorded declarations that are not removed."""
        others = (each for each in self._recorded.values() if each.target == place.target)
        return [_label(each) for each in others if _label(each) != _label(place) and not self._is_removed(each)]

    def locate(self, place: PlaceFacts) -> str:
        """Return the place's location, or its real one if another is written alike, as after a changed link."""
        known: tuple[PlaceFacts, ...] = (*self._recorded.values(), *self._everywhere)
        targets = {each.target for each in known if each.target and each.location == place.location}
        return to_real_location(place.target) if place.target and len(targets) > 1 else place.location

    def _may_declare(self, node_id: str, place: PlaceFacts) -> bool:
        """Return True if the node declares the place, or cannot tell the target of that declaration yet."""
        return any(
            (each.handler, each.name) == (place.handler, place.name) and each.target in (place.target, "")
            for each in self._declared[node_id]
        )

    # -- For `handler list` and `status` ----------------------------------------------------------------------------

    def build_place_messages(self, clock_ms: int) -> list[cleanup_pb2.HandlerPlace]:
        """Return a message for each declaration that is recorded or that a node has, ordered by handler and name."""
        places = {_identify(each): each for each in (*self._recorded.values(), *self._everywhere)}
        places |= {_identify(each): each for each in self._declared.get(self._leader_id, ())}
        blocking = {_identify(each.place): each.text for each in reversed(self.list_problems()) if each.blocks_place}
        of_target = {target: text for (_, _, target), text in blocking.items() if target}
        return [
            self._build_place_message(places[key], blocking.get(key) or of_target.get(places[key].target, ""), clock_ms)
            for key in sorted(places)
        ]

    def _build_place_message(self, place: PlaceFacts, blocked_because: str, clock_ms: int) -> cleanup_pb2.HandlerPlace:
        message = cleanup_pb2.HandlerPlace(
            handler=place.handler,
            name=place.name,
            location=place.location,
            target=place.target,
            namespace=place.namespace,
            undo_window_ms=place.undo_window_ms,
            blocked_because=blocked_because,
            shared_with=self._list_sharing(place),
        )
        recorded = self._recorded.get(_identify(place))
        if recorded is None:
            return message
        message.rival = recorded.rival
        message.needs_approval = recorded.awaits_approval
        if summary := recorded.summary:
            message.survey.CopyFrom(build_survey_message(summary, self._machine, clock_ms))
            message.entries = summary.add_up(*GROUPS["waiting"]).files
        if summary and recorded.awaits_approval:
            message.awaiting_approval = summary.add_up(Standing.EXCESS, Standing.WANTED_BACK).files
        if self._is_removed(recorded):
            message.removed = True
            message.location = self.locate(recorded)
            message.resources = self._count_resources_to_keep(recorded)
        return message

    def _count_resources_to_keep(self, place: PlaceFacts) -> int:
        """Return how many resources `handler accept` would keep for a removed declaration. This scans all resources."""
        ending = self.list_removals(place.handler)
        remaining = [each.target for each in self._recorded.values() if each not in ending]
        found = filter(self._machine.will_be_cleaned, self._machine.overlapping_resources(place.target))
        return sum(loses_cover(each, place.target, remaining) for each in found)

    def list_problems(self) -> list[PlaceProblem]:
        """Return the problems of all places. Of a place's problems, the one to mend first comes first."""
        found = [each for place in self._recorded.values() for each in self._find_missing_declarations(place)]
        found.extend(self._find_unrecorded_places())
        for node_id, declared in self._declared.items():
            found.extend(self._build_blocked_problem(node_id, each) for each in declared if not each.target)
        on_leader = [each for each in self._declared.get(self._leader_id, ()) if _identify(each) in self._recorded]
        explained = {each.place.target for each in found if each.holds_back}
        for place in {each.target: each for each in reversed(on_leader)}.values():  # A shared place is told once.
            if place.problem and place.target not in explained:
                found.append(self._build_blocked_problem(self._leader_id, place))
            found.extend(self._find_unfinished_upgrade(place))
            found.extend(_find_surprises(self._recorded[_identify(place)]))
        return found

    def _find_missing_declarations(self, place: PlaceFacts) -> Iterator[PlaceProblem]:
        reason = WarningReason.PLACE_NOT_DECLARED
        if self._is_removed(place):
            advice = _advise("accept", place.handler)
            text = f"nothing is deleted in {self.locate(place)} ({_label(place)}), because {self._explain(place)}"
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

    def _explain(self, place: PlaceFacts) -> str:
        """Say why a declaration counts as removed, and what `handler accept` would do. The command must follow."""
        ending = f"to end {self.locate(place)}, and keep the resources there that no other place covers"
        if sharing := self._list_sharing(place):
            ending = f"to end it, so that only the rows of {' and '.join(sharing)} hold the files there"
        namesake = next((each for each in self._everywhere if _label(each) == _label(place)), None)
        if namesake is None:
            return f"no node has that declaration any more; if that was a mistake, put the declaration back; {ending}"
        if namesake.location == place.location:
            return f"{place.location} now leads to {self.locate(namesake)}; {ending}"
        return f"the nodes have that declaration for {namesake.location}; if that is wrong, correct `place`; {ending}"

    def _describe_effect(self, node_id: str, place: PlaceFacts) -> str:
        if node_id == self._leader_id:
            return f"cleanups wait in {_name_place(place)}"
        return f"cleanups would wait in {_name_place(place)} if {node_id} became the leader"

    def _describe_lack(self, node_id: str, place: PlaceFacts) -> str:
        who = f"the leader, {node_id}," if node_id == self._leader_id else node_id
        for each in self._declared[node_id]:
            if (each.handler, each.name) == (place.handler, place.name):
                return f"{who} has that declaration for {self.locate(each)}"
        return f"{who} lacks that declaration"

    def _find_unrecorded_places(self) -> Iterator[PlaceProblem]:
        unrecorded = {_identify(each): each for each in self._everywhere if _identify(each) not in self._recorded}
        for place in (each for each in unrecorded.values() if each.target):
            text = (
                f"cleanups wait in {_name_place(place)}, because the cluster has not recorded it yet; a node records it"
                " by itself, once there is a leader, its store is known, and all nodes are upgraded"
            )
            yield PlaceProblem(place=place, reason=WarningReason.PLACE_NOT_RECORDED, text=text)

    def _find_unfinished_upgrade(self, place: PlaceFacts) -> Iterator[PlaceProblem]:
        if self._machine.check_feature_level([ApproveSurvey(0, "", "", place.target, 0, 0)]):
            text = (
                f"surveys of {_name_place(place)} begin only when the upgrade is finished; upgrade every node, and"
                " remove node.feature_level (`garbagetruck docs upgrading`)"
            )
            yield PlaceProblem(place=place, reason=WarningReason.PLACE_BLOCKED, text=text)

    def _build_blocked_problem(self, node_id: str, place: PlaceFacts) -> PlaceProblem:
        return PlaceProblem(
            place=place,
            reason=WarningReason.PLACE_BLOCKED,
            text=f"{self._describe_effect(node_id, place)}: {place.problem}",
            node_id=node_id,
            holds_back=node_id == self._leader_id,
        )


def _list_recorded(machine: Machine) -> Iterator[PlaceFacts]:
    """Yield each recorded declaration, with what the replicated state has of its place."""
    for place in machine.recorded_places():
        known = machine.surveys_of(place.target)
        summary = read_summary(known.summary)
        for handler, name in place.declarations:
            yield PlaceFacts(
                handler=handler,
                name=name,
                location=place.location,
                target=place.target,
                is_declared=False,
                is_recorded=True,
                summary=summary,
                is_approved=summary is not None and summary.ended_ms <= known.approved_ms,
                rival=known.rival,
            )


def _find_surprises(place: PlaceFacts) -> Iterator[PlaceProblem]:
    summary = place.summary
    if summary is None or not place.awaits_approval:
        return
    surprises = []
    if excess := summary.add_up(Standing.EXCESS).files:
        surprises.append(f"rows let go of {counted(excess, 'file')}, and `rows_max` is {summary.rows_max:,} a day")
    if summary.has_more_missing:
        surprises.append(f"the values that name no file have risen to {summary.missing:,}, so nothing is deleted")
    if wanted := summary.add_up(Standing.WANTED_BACK).files:
        surprises.append(f"rows name {counted(wanted, 'deleted file')} again, perhaps by chance")
    advice = _advise("approve", place.handler)
    text = (
        f"an approval is needed in {_name_place(place)}: {'; '.join(surprises)}; if that is a mistake, correct the rows,"
        f" and otherwise run {_quote(advice)}"
    )
    holds_back = bool(excess) or summary.has_more_missing
    reason = WarningReason.APPROVAL_NEEDED
    yield PlaceProblem(place=place, reason=reason, text=text, advice=advice, holds_back=holds_back)


def _identify(place: PlaceFacts) -> PlaceKey:
    return place.handler, place.name, place.target


def _name_place(place: PlaceFacts) -> str:
    return f"{place.location} ({_label(place)})"


def _label(place: PlaceFacts) -> str:
    return f"handlers.{place.handler}.references.{place.name}"


def _advise(verb: str, handler: str) -> str:
    return encode_words(("handler", verb, *argument_words(handler)))


def _quote(advice: str) -> str:
    return format_inline(*decode_words(advice))
