"""The linearizability search of Wing and Gong (1993), with memoisation (Lowe 2017), for one resource.

The search looks for an order of the calls in which each takes effect between its request and its response, and every
response is correct. It has no side effects. After `STEPS_MAX` steps, its result is undecided.

An optional event, such as an expiry or an unanswered call, is postponed until a response requires it. Such an event
stays possible for ever, so postponing it loses no valid order.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum

STEPS_MAX = 200_000
"""The most search steps for one resource. Concurrent calls need many steps, and sequential calls need few."""


class Act(Enum):
    """What a call does to its resource, or observes about it, at the moment when the call takes effect."""

    STARTS = "starts"
    """An API call that creates a lease. Leases must be created in the order of their fencing tokens."""
    ENDS = "ends"
    """An API call that releases a lease. The call is valid even if the lease has already ended."""
    IS_LIVE = "is live"
    IS_OVER = "is over"
    HOLDS = "holds"
    """An API call whose response shows that the leases in its field `leases`, and no others, are live."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Call:
    """A call that got a response. Each of its `leases` is identified by the id of the request that created it."""

    act: Act
    sent_ns: int
    ended_ns: int
    leases: frozenset[str]
    token: int = 0
    description: str
    """The text that describes the call in a violation."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Calls:
    """The input of the linearizability search for one resource.

    It has the calls that got a response, and the lease starts and ends that may have happened without any client seeing
    them.
    """

    answered: list[Call] = field(default_factory=list)
    may_start_ns: dict[str, int] = field(default_factory=dict)
    """For each unanswered acquire, the earliest time at which it may have created a lease."""
    may_end_ns: dict[str, int] = field(default_factory=dict)
    """For each lease, the earliest time at which it may have ended without any response reporting that."""


class SearchOutcome(Enum):
    """Whether a search found a valid order, proved that there is none, or reached its step limit."""

    EXPLAINED = "explained"
    UNEXPLAINED = "unexplained"
    UNDECIDED = "undecided"


@dataclass(frozen=True, slots=True)
class SearchResult:
    """The result of a search.

    `stuck` describes the call at which the longest attempted order stopped, or is empty if a valid order was found.
    """

    verdict: SearchOutcome
    stuck: str = ""
    steps: int = 0


@dataclass(frozen=True, slots=True)
class _State:
    """The modelled state of a resource: which of its leases are live, and which have ended."""

    live: frozenset[str] = frozenset()
    over: frozenset[str] = frozenset()
    started: int = 0
    """How many granted acquires have taken effect."""


@dataclass(frozen=True, slots=True)
class _Node:
    """A node of the search tree.

    `done` is a bit set of the calls that have taken effect, `first` is the position of the first call that has not, and
    `state` is the resulting state of the resource.
    """

    done: int
    first: int
    state: _State


@dataclass(slots=True)
class _Search:
    """A depth-first search for a valid order of one resource's calls."""

    calls: Calls
    ordered: list[Call] = field(init=False)
    starts: list[Call] = field(init=False)
    """The granted acquires, sorted by fencing token, which is the only order in which they can take effect.

    Without this restriction, the search would try every subset of concurrent acquires.
    """

    def __post_init__(self) -> None:
        self.ordered = sorted(self.calls.answered, key=lambda each: (each.sent_ns, each.ended_ns))
        starts = (each for each in self.ordered if each.act is Act.STARTS)
        self.starts = sorted(starts, key=lambda each: each.token)

    def run(self, steps_max: int) -> SearchResult:
        everything = (1 << len(self.ordered)) - 1
        stack = [_Node(0, 0, _State())]
        seen = set[tuple[int, _State]]()
        furthest = stack[0]
        steps = 0
        while stack:
            node = stack.pop()
            if node.done == everything:
                return SearchResult(SearchOutcome.EXPLAINED, "", steps)
            if steps >= steps_max:
                return SearchResult(SearchOutcome.UNDECIDED, self._earliest_pending_call(furthest).description, steps)
            steps += 1
            if node.done.bit_count() > furthest.done.bit_count():
                furthest = node
            for child in self._expand_node(node):
                if (child.done, child.state) not in seen:
                    seen.add((child.done, child.state))
                    stack.append(child)
        stuck = self._earliest_pending_call(furthest).description if self.ordered else ""
        return SearchResult(SearchOutcome.UNEXPLAINED, stuck, steps)

    def _expand_node(self, node: _Node) -> list[_Node]:
        """Return the nodes that result from letting one more call take effect."""
        children: list[_Node] = []
        chosen, horizon_ns = self._find_possible_next_calls(node)
        for position in chosen:
            state = self._apply_call(node.state, self.ordered[position], horizon_ns)
            if state is None:
                continue
            child = self._make_child_node(node, position, state)
            if state == node.state:
                # The call fits here and leaves the state unchanged, so there is no need to try other calls first.
                return [child]
            children.append(child)
        children.reverse()  # The stack then pops the call that was sent first.
        return children

    def _find_possible_next_calls(self, node: _Node) -> tuple[list[int], int]:
        """Return the positions of the calls that can take effect next, and the time by which one of them must do so.

        That time is the earliest response time among the calls that have not taken effect yet. Any of those calls can
        be next if it was sent no later than that time.
        """
        chosen: list[int] = []
        horizon_ns: int | None = None
        for position in self._iter_pending_call_positions(node):
            call = self.ordered[position]
            if horizon_ns is not None and call.sent_ns > horizon_ns:
                break
            chosen.append(position)
            horizon_ns = call.ended_ns if horizon_ns is None else min(horizon_ns, call.ended_ns)
        assert horizon_ns is not None, "at least one call must be pending"
        return [each for each in chosen if self.ordered[each].sent_ns <= horizon_ns], horizon_ns

    def _iter_pending_call_positions(self, node: _Node) -> Iterator[int]:
        """Yield the positions of the calls that have not taken effect yet."""
        return (each for each in range(node.first, len(self.ordered)) if not node.done >> each & 1)

    def _make_child_node(self, node: _Node, position: int, state: _State) -> _Node:
        """Return the child node in which the call at `position` has taken effect and has led to `state`."""
        done = node.done | 1 << position
        first = node.first
        while done >> first & 1:
            first += 1
        return _Node(done, first, state)

    def _earliest_pending_call(self, node: _Node) -> Call:
        """Return the pending call whose response came first."""
        return min(
            (self.ordered[each] for each in self._iter_pending_call_positions(node)), key=lambda each: each.ended_ns
        )

    # -- The model of leases -------------------------------------------------------------------------------------------

    def _apply_call(self, state: _State, call: Call, horizon_ns: int) -> _State | None:
        """Return the state after the call takes effect, or None if that would contradict the call's response."""
        match call.act:
            case Act.STARTS:
                if call is not self.starts[state.started]:
                    return None
                return _State(state.live | call.leases, state.over, state.started + 1)
            case Act.ENDS:
                if not call.leases <= state.live | state.over:
                    return None
                return _State(state.live - call.leases, state.over | call.leases, state.started)
            case Act.IS_LIVE:
                return self._assume_leases_are_live(state, call.leases, horizon_ns)
            case Act.IS_OVER:
                return self._assume_leases_have_ended(state, call.leases, horizon_ns)
            case Act.HOLDS:
                ended = self._assume_leases_have_ended(state, state.live - call.leases, horizon_ns)
                return None if ended is None else self._assume_leases_are_live(ended, call.leases, horizon_ns)

    def _assume_leases_are_live(self, state: _State, leases: frozenset[str], horizon_ns: int) -> _State | None:
        """Return the state with all `leases` live, assuming that acquires without a response created the missing ones.

        Return None if no such acquire can have done so by `horizon_ns`.
        """
        absent = leases - state.live
        if absent & state.over or not self._can_all_have_happened_by(self.calls.may_start_ns, absent, horizon_ns):
            return None
        return _State(state.live | absent, state.over, state.started) if absent else state

    def _assume_leases_have_ended(self, state: _State, leases: frozenset[str], horizon_ns: int) -> _State | None:
        """Return the state in which none of `leases` is live, or None if one of them cannot have ended yet."""
        ending = leases & state.live
        if not self._can_all_have_happened_by(self.calls.may_end_ns, ending, horizon_ns):
            return None
        return _State(state.live - ending, state.over | ending, state.started) if ending else state

    @staticmethod
    def _can_all_have_happened_by(since_ns: Mapping[str, int], leases: frozenset[str], horizon_ns: int) -> bool:
        """Return True if an event, such as the start or the end, can have happened to each lease by `horizon_ns`.

        `since_ns` maps each lease to the earliest possible time of that event.
        """
        return all(lease in since_ns and since_ns[lease] <= horizon_ns for lease in leases)


def search(calls: Calls, *, steps_max: int = STEPS_MAX) -> SearchResult:
    """Search for an order of one resource's calls that explains every response."""
    return _Search(calls).run(steps_max)
