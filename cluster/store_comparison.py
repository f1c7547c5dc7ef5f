"""Compares the stores that a node sees with the recorded ones, and with what the other voters see (I16). Pure.

Invariants:

- A recorded store changes only when an operator accepts that. A store that is not recorded yet is recorded when all
  voters see it, and until then is cleaned by the nodes that outnumber those that see something else.
- The targets in a store keep their first spelling, wherever it moves and whatever it is called. So no move loses a
  keep, or lets two resources own one thing.

Must not know: kinds of handlers, how nodes ask each other.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property

from msgspec.structs import replace

from garbagetruck.cluster.machine.model import ANY_HANDLER, HandlerStores, StoreRecord

Stores = tuple[StoreRecord, ...]
Records = Mapping[str, HandlerStores]
"""The cluster's record, by handler."""
Sights = Mapping[str, Stores]
"""What one node sees, by handler. A handler that cannot reach its stores there has none."""


# -- One node and the record -------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Comparison:
    """What the record says about the stores that a node sees for one handler."""

    stores: Stores = ()
    """Those that it sees, each with its `spelling`."""
    problem: str = ""
    """How they differ. The node cleans nothing with this handler."""
    new: Stores = ()
    """Those that are not recorded yet."""
    is_refused: bool = False
    """The handler was never used, and is a second name for a recorded place. No lease may name it."""
    unidentified: Stores = ()
    """The new ones without an id, if a recorded store has left the configuration: it may have moved there."""

    @cached_property
    def _moves(self) -> list[tuple[str, str]]:
        return [(each.prefix, each.spelling) for each in self.stores if each.prefix != each.spelling]

    def spelled(self, target: str) -> str:
        """A target of the handler as the cluster spells it."""
        return _respelled(target, self._moves) if self._moves else target

    def own(self, target: str) -> str:
        """The reverse of `spelled`."""
        return _respelled(target, ((new, old) for old, new in self._moves)) if self._moves else target

    def needs_id(self, target: str) -> bool:
        """Whether the spelling of a handler's target may depend on an id that it has not seen."""
        return any(target.startswith(f"{each.prefix}/") for each in self.unidentified)

    def is_ambiguous(self, target: str) -> bool:
        """Whether it may lie in either of two stores: one has moved, and the other is at its former place."""
        return bool(self._moves) and sum(target.startswith(f"{each.spelling}/") for each in self.stores) > 1


def _respelled(target: str, prefixes: Iterable[tuple[str, str]]) -> str:
    for old, new in prefixes:
        if target.startswith(f"{old}/"):
            return new + target.removeprefix(old)
    return target


def compare(handler: str, sights: Sights, records: Records) -> Comparison:
    """`sights` has all handlers of the node."""
    row = records.get(handler)
    recorded = {each.name: each for each in (row.stores if row else ())}
    stores = []
    problems = []
    new = []
    for seen in sights[handler]:
        known = recorded.get(seen.name)
        if known is not None and _link_was_swapped(known, seen):
            known = None
        owner, twin = _twin(seen, sights, records)
        if known is None and row is not None and not row.stores and twin is not None and twin.prefix != seen.prefix:
            twin = None  # it was used beside its twin before either was recorded: see `second_names`
        stores.append(seen := replace(seen, spelling=_spelling(seen, known, twin)))
        if known is not None and (problem := difference(known, seen)):
            problems.append(problem)
        elif known is None and twin is not None and twin.prefix != seen.prefix:
            problems.append(f"{seen.place} is recorded for the handler {owner!r}, whose targets begin {twin.prefix}")
        elif known != seen:
            new.append(seen)
    left = {_scheme(each) for _, each in _with_targets(records) if each.id and each.place not in _places(sights)}
    unidentified = tuple(each for each in new if not each.id and _scheme(each) in left)
    is_refused = bool(problems) and row is None
    return Comparison(tuple(stores), "; ".join(problems[:1]), tuple(new), is_refused, unidentified)


def accepted(comparison: Comparison, row: HandlerStores | None) -> Stores:
    """The stores that a node sees, except that a move counts only once an operator has accepted it."""
    recorded = {each.name: each for each in row.stores} if row and comparison.problem else {}
    return tuple(recorded.get(each.name, each) for each in comparison.stores)


def _scheme(store: StoreRecord) -> str:
    return store.prefix.partition(":")[0]


def _places(sights: Sights) -> set[str]:
    return {each.place for stores in sights.values() for each in stores if each.prefix}


def _with_targets(records: Records) -> Iterator[tuple[str, StoreRecord]]:
    """The recorded stores whose targets have a prefix, each with its handler."""
    return ((row.handler, each) for row in records.values() for each in row.stores if each.prefix)


def difference(known: StoreRecord, seen: StoreRecord) -> str:
    """How a store is not the known one of its name, or ""."""
    if seen.place != known.place:
        return f"it leads to {seen.place}, and no longer to {known.place}"
    if known.id and seen.id != known.id:
        return f"{seen.place} is another store than before: its id is {seen.id or 'missing'}, and was {known.id}"
    if seen.options != known.options:
        return f"its options for {seen.place} have changed, so a cleanup could delete something else"
    if seen.prefix != known.prefix:
        return f"its targets in {seen.place} begin {seen.prefix}, and no longer {known.prefix}"
    return ""


def _link_was_swapped(known: StoreRecord, seen: StoreRecord) -> bool:
    """The same path leads to another store with targets of its own, in which no earlier cleanup can run."""
    return known.place == seen.place and known.prefix != seen.prefix and _ids_differ(known, seen)


def _ids_differ(one: StoreRecord, other: StoreRecord) -> bool:
    return bool(one.id and other.id) and one.id != other.id


def _twin(seen: StoreRecord, sights: Sights, records: Records) -> tuple[str, StoreRecord | None]:
    """A recorded store that is the same as this one, with its handler. One with the same targets comes first.

    A copy has the id of its original. So an equal id counts only if the original has left the node's configuration.
    """
    places = _places(sights)
    twins = [
        (handler, each)
        for handler, each in _with_targets(records)
        if seen.prefix and not _ids_differ(each, seen)
        if each.place == seen.place or (each.id and each.id == seen.id and each.place not in places)
    ]
    return min(twins, key=lambda twin: twin[1].prefix != seen.prefix, default=("", None))


def _spelling(seen: StoreRecord, known: StoreRecord | None, twin: StoreRecord | None) -> str:
    """A handler that takes the targets of its twin shares their spelling. Otherwise it keeps its own."""
    shares_targets = twin is not None and twin.prefix == seen.prefix and (known is None or known.prefix != seen.prefix)
    earlier = twin if shares_targets or known is None else known
    return earlier.spelling if earlier is not None and _scheme(earlier) == _scheme(seen) else seen.prefix


def second_names(sights: Sights) -> Iterator[tuple[str, str, str]]:
    """(place, handler, handler) wherever two handlers give the same things different targets."""
    first: dict[tuple[str, str], tuple[str, str]] = {}
    for handler, stores in sights.items():
        for each in (each for each in stores if each.prefix):
            other, spelling = first.setdefault((each.place, each.id), (handler, each.spelling))
            if spelling != each.spelling:
                yield each.place, other, handler


# -- The voters --------------------------------------------------------------------------------------------------------


def in_use(sights: Sights, records: Records) -> list[str]:
    """The handlers whose stores are to be recorded: the used ones, and those that share a place with one of them."""
    used = [name for name in sights if name in records or ANY_HANDLER in records]
    places = {each.place for name in used for each in sights[name] if each.prefix}
    return [name for name, stores in sights.items() if name in used or any(each.place in places for each in stores)]


def dissent(handler: str, own: Stores, voters: Mapping[str, Sights]) -> str | None:
    """Why a node may not clean stores that are not recorded yet: "" if it may, None if it is too early to say.

    `voters` has those that have answered. If each has other options, as a plug-in's may be, and no id tells their
    stores apart, nothing says which one is wrong.
    """
    seen = {voter: sights[handler] for voter, sights in voters.items() if handler in sights}
    counts = Counter(seen.values())
    if 2 * counts[own] > len(seen):
        return ""
    for voter, theirs in seen.items():
        pairs = [(other, mine) for other in theirs for mine in own if other.name == mine.name and other != mine]
        if theirs and theirs != own and (2 * counts[theirs] > len(seen) or any(_ids_differ(*each) for each in pairs)):
            other, mine = pairs[0] if pairs else (theirs[-1], own[-1])
            told = [f"{each.place} with the id {each.id}" if each.id else each.place for each in (mine, other)]
            return f"it sees {told[0]}, and {voter} sees {told[1] if told[0] != told[1] else 'other options'}"
    return None if () in counts else ""


def agreed(handler: str, voters: Collection[Sights]) -> Stores:
    """The handler's stores if all of these voters see the same; otherwise none."""
    seen = {sights.get(handler, ()) for sights in voters}
    return seen.pop() if len(seen) == 1 else ()


def with_stores(handler: str, records: Records, stores: Stores, *, only: bool = False) -> HandlerStores:
    """The handler's next row: these stores in place of those with their names, or with `only` in place of all.

    A moved store that a swapped link has left stays under another name, so that it has its spelling after a rollback.
    """
    row = records.get(handler, HandlerStores(handler))
    before = () if only else row.stores
    spellings = {each.name: each.spelling for each in stores}
    moved = (each for each in before if each.spelling != each.prefix)
    left = (each for each in moved if each.name in spellings and spellings[each.name] != each.spelling)
    by_name = {each.name: each for each in (*before, *(replace(each, name=each.prefix) for each in left), *stores)}
    return HandlerStores(handler, tuple(by_name.values()), row.revision + 1)
