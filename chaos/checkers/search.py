"""The linearizability search of Wing and Gong (1993), with a memo (Lowe 2017), for one resource.

It looks for an order in which each call takes effect between its send and its answer, and every answer is right. The
search is pure. After `STEPS_MAX` steps it is undecided.

An optional event (an expiry, an unanswered call) is postponed until an answer needs it. Such an event stays possible
for ever, so postponing it loses no valid order.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from enum import Enum

STEPS_MAX = 200_000
"""The bound for one resource. Overlapping calls cost steps; sequential calls are cheap."""


class Act(Enum):
    """What a call shows of its resource at its moment."""

    STARTS = "starts"
    """Creates its lease. Leases start in token order."""
    ENDS = "ends"
    """Ends its lease, which may have ended already."""
    IS_LIVE = "is live"
    IS_OVER = "is over"
    HOLDS = "holds"
    """Exactly these leases are live."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Call:
    """One answered call. Leases are named by the requests that made them."""

    act: Act
    sent_ns: int
    ended_ns: int
    leases: frozenset[str]
    token: int = 0
    told: str
    """The call's description in a violation."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Calls:
    """All that concerns one resource."""

    answered: list[Call] = field(default_factory=list)
    may_start_ns: dict[str, int] = field(default_factory=dict)
    """From when on leases may have been made whose acquires nobody answered."""
    may_end_ns: dict[str, int] = field(default_factory=dict)
    """From when on a lease may be over without an answer that says so."""


class SearchOutcome(Enum):
    """The outcome of a search."""

    EXPLAINED = "explained"
    UNEXPLAINED = "unexplained"
    UNDECIDED = "undecided"


@dataclass(frozen=True, slots=True)
class SearchResult:
    """The end of a search. `stuck` is a call that no order got past; empty when there is an order."""

    verdict: SearchOutcome
    stuck: str = ""
    steps: int = 0


@dataclass(frozen=True, slots=True)
class _State:
    live: frozenset[str] = frozenset()
    over: frozenset[str] = frozenset()
    started: int = 0
    """How many acquires have taken effect."""


@dataclass(frozen=True, slots=True)
class _Node:
    """A point of the search: the calls that have taken effect (as bits), the first that has not, and the state."""

    done: int
    first: int
    state: _State


@dataclass(slots=True)
class _Search:
    calls: Calls
    ordered: list[Call] = field(init=False)
    starts: list[Call] = field(init=False)
    """In token order, the only possible one. Otherwise every subset of overlapping acquires would be tried."""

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
                return SearchResult(SearchOutcome.UNDECIDED, self._next_to_answer(furthest).told, steps)
            steps += 1
            if node.done.bit_count() > furthest.done.bit_count():
                furthest = node
            for child in self._children(node):
                if (child.done, child.state) not in seen:
                    seen.add((child.done, child.state))
                    stack.append(child)
        return SearchResult(
            SearchOutcome.UNEXPLAINED, self._next_to_answer(furthest).told if self.ordered else "", steps
        )

    def _children(self, node: _Node) -> list[_Node]:
        children: list[_Node] = []
        chosen, horizon_ns = self._window(node)
        for position in chosen:
            state = self._after(node.state, self.ordered[position], horizon_ns)
            if state is None:
                continue
            child = self._moved(node, position, state)
            if state == node.state:
                # A call that changes nothing and is right now is taken now: postponing it allows no further order.
                return [child]
            children.append(child)
        children.reverse()  # the one that was sent first is tried first
        return children

    def _window(self, node: _Node) -> tuple[list[int], int]:
        """Return the calls that were sent before the earliest remaining answer, and the time of that answer."""
        chosen: list[int] = []
        horizon_ns: int | None = None
        for position in self._left(node):
            call = self.ordered[position]
            if horizon_ns is not None and call.sent_ns > horizon_ns:
                break
            chosen.append(position)
            horizon_ns = call.ended_ns if horizon_ns is None else min(horizon_ns, call.ended_ns)
        assert horizon_ns is not None, "nothing is left"
        return [each for each in chosen if self.ordered[each].sent_ns <= horizon_ns], horizon_ns

    def _left(self, node: _Node) -> Iterator[int]:
        return (each for each in range(node.first, len(self.ordered)) if not node.done >> each & 1)

    def _moved(self, node: _Node, position: int, state: _State) -> _Node:
        done = node.done | 1 << position
        first = node.first
        while done >> first & 1:
            first += 1
        return _Node(done, first, state)

    def _next_to_answer(self, node: _Node) -> Call:
        return min((self.ordered[each] for each in self._left(node)), key=lambda each: each.ended_ns)

    # -- The model of leases -------------------------------------------------------------------------------------------

    def _after(self, state: _State, call: Call, horizon_ns: int) -> _State | None:
        """Return the state after the call, or None if its answer would be wrong."""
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
                return self._let_live(state, call.leases, horizon_ns)
            case Act.IS_OVER:
                return self._let_end(state, call.leases, horizon_ns)
            case Act.HOLDS:
                ended = self._let_end(state, state.live - call.leases, horizon_ns)
                return None if ended is None else self._let_live(ended, call.leases, horizon_ns)

    def _let_live(self, state: _State, leases: frozenset[str], horizon_ns: int) -> _State | None:
        absent = leases - state.live
        if absent & state.over or not self._possible(self.calls.may_start_ns, absent, horizon_ns):
            return None
        return _State(state.live | absent, state.over, state.started) if absent else state

    def _let_end(self, state: _State, leases: frozenset[str], horizon_ns: int) -> _State | None:
        ending = leases & state.live
        if not self._possible(self.calls.may_end_ns, ending, horizon_ns):
            return None
        return _State(state.live - ending, state.over | ending, state.started) if ending else state

    @staticmethod
    def _possible(since_ns: Mapping[str, int], leases: frozenset[str], horizon_ns: int) -> bool:
        return all(lease in since_ns and since_ns[lease] <= horizon_ns for lease in leases)


def search(calls: Calls, *, steps_max: int = STEPS_MAX) -> SearchResult:
    """Look for an order that explains every answer."""
    return _Search(calls).run(steps_max)
