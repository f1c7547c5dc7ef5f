"""Detects a handler that points at the wrong store.

It compares the handler's stores with the recorded ones, and with those of other voters.

A *store* is a place in which a handler deletes, such as a root folder, a bucket or a database. The cluster records a
handler's stores when the handler is first used (I16). A store's *prefix* is the start of the targets that the handler
derives for it now. Its *spelling* is the start of those targets in the replicated state: the prefix that the store had
when it was first recorded. All functions here are pure.

Invariants:

- A change to a recorded store that could redirect a cleanup is recorded only when an operator accepts it. A new store
  is recorded when all voters report it. Until then, a node cleans in it only if most of the voters that responded agree
  with it, or if no node can be shown to be wrong (`find_voter_disagreement`).
- The targets in a store keep their first spelling, even if the store is moved or renamed. So a move never loses a
  keep, and never lets two resources own the same thing.

This module does not deal with how nodes query each other. Its rules are the same for all kinds of handlers.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property

from msgspec.structs import replace

from garbagetruck.cluster.machine.records import ANY_HANDLER, HandlerStores, StoreRecord

Stores = tuple[StoreRecord, ...]
Records = Mapping[str, HandlerStores]
"""The stores that the cluster has recorded, by handler name."""
Sights = Mapping[str, Stores]
"""The stores that one node currently sees, by handler name. In a node's status, unusable stores are left out."""

_LIMITS = "/limits"
"""How the name of the store ends that stands for a declaration's `undo_window`, `rows_max` and `namespace`."""


# -- One node and the record -------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Comparison:
    """The result of comparing one handler's stores on this node with the stores that the cluster has recorded."""

    stores: Stores = ()
    """The handler's stores on this node, each with the `spelling` that the cluster uses for it."""
    problem: str = ""
    """How the stores differ from the recorded ones, or "".

    While it is set, the node cleans nothing with this handler.
    """
    new: Stores = ()
    """The stores that the cluster has not recorded yet."""
    is_refused: bool = False
    """True if the handler was never used, and points at a store that is recorded for another handler.

    Requests for leases whose cleanup uses this handler are then refused.
    """
    unidentified: Stores = ()
    """The stores that the cluster has not recorded, and whose id is not known yet.

    Without its id, such a store cannot be told from a recorded store that has moved or been renamed.
    """

    @cached_property
    def _moved_prefixes(self) -> list[tuple[str, str]]:
        """(current prefix, prefix in the replicated state) for each store that has moved."""
        return [(each.prefix, each.spelling) for each in self.stores if each.prefix != each.spelling]

    def to_stored_target(self, target: str) -> str:
        """Convert a target that the handler derived to the form in which the cluster stores it.

        The two forms differ only if the store has moved.
        """
        return _replace_prefix(target, self._moved_prefixes) if self._moved_prefixes else target

    def to_handler_target(self, target: str) -> str:
        """Convert a target that the cluster has stored to the form that the handler derives now.

        This reverses `to_stored_target`.
        """
        return (
            _replace_prefix(target, ((new, old) for old, new in self._moved_prefixes))
            if self._moved_prefixes
            else target
        )

    def is_in_unidentified_store(self, target: str) -> bool:
        """Return True if the target is in a store whose id is not known yet.

        Such a target cannot be converted to the form in which the cluster records it.
        """
        return any(target.startswith(f"{each.prefix}/") for each in self.unidentified)

    def is_ambiguous(self, target: str) -> bool:
        """Return True if a target could be in two stores: one that moved, and a new one at its old location."""
        return bool(self._moved_prefixes) and sum(target.startswith(f"{each.spelling}/") for each in self.stores) > 1


def _replace_prefix(target: str, prefixes: Iterable[tuple[str, str]]) -> str:
    """Replace the target's prefix, using the first (old, new) pair that matches."""
    for old, new in prefixes:
        if target.startswith(f"{old}/"):
            return new + target.removeprefix(old)
    return target


def compare_with_record(handler: str, sights: Sights, records: Records) -> Comparison:
    """Compare one handler's stores on this node with the stores that the cluster has recorded for it.

    `sights` must contain the current stores of all of the node's handlers.
    """
    row = records.get(handler)
    recorded = {each.name: each for each in (row.stores if row else ())}
    stores = []
    problems = []
    edited_statements = []
    new = []
    is_used_but_unrecorded = row is not None and not row.stores
    for configured in sights[handler]:
        known = recorded.get(configured.name)
        if known is not None and _was_symlink_repointed(known, configured):
            known = None
        owner, twin = _find_same_recorded_store(configured, sights, records)
        is_second_name = known is None and twin is not None and twin.prefix != configured.prefix
        if is_second_name and is_used_but_unrecorded:
            twin = None  # both handlers were in use before either store was recorded; see `find_duplicate_handlers`
        seen = replace(configured, spelling=_choose_stored_prefix(configured, known, twin))
        stores.append(seen)
        if known is not None and (_is_edited_statement(known, seen) or _is_edited_declaration(known, seen)):
            edited_statements.append(describe_store_change(known, seen))
        elif known is not None and (problem := describe_store_change(_drop_unread_id(known, sights[handler]), seen)):
            problems.append(problem)
        elif is_second_name and twin is not None:
            problems.append(
                f"{seen.place} is recorded for the handler {owner!r}, under another target prefix ({twin.prefix})"
            )
        elif known != seen:
            new.append(seen)
    vanished = (
        each
        for _, each in _recorded_stores_with_prefix(records)
        if each.id and each.place not in _configured_store_locations(sights)
    )
    vanished_schemes = {_get_target_scheme(each) for each in vanished}
    unidentified = tuple(each for each in new if not each.id and _get_target_scheme(each) in vanished_schemes)
    is_refused = bool(problems) and row is None
    # Every edited statement is named, because accepting the first problem would accept them too.
    all_problems = "; ".join([*problems[:1], *edited_statements])
    return Comparison(tuple(stores), all_problems, tuple(new), is_refused, unidentified)


def _drop_unread_id(known: StoreRecord, stores: Stores) -> StoreRecord:
    """Return the record without its id if the handler has only declarations, and so leaves the id to its surveys."""
    names = [each.name for each in stores if each.name]
    only_declares = bool(names) and all(each.startswith("references.") for each in names)
    return replace(known, id="") if only_declares and not known.name else known


def get_accepted_stores(comparison: Comparison, row: HandlerStores | None) -> Stores:
    """Return the handler's stores on this node, ignoring changes that no operator has accepted yet.

    While there is such a change, each store is replaced by the version that the cluster has recorded.
    """
    recorded = {each.name: each for each in row.stores} if row and comparison.problem else {}
    return tuple(recorded.get(each.name, each) for each in comparison.stores)


def _get_target_scheme(store: StoreRecord) -> str:
    return store.prefix.partition(":")[0]


def _configured_store_locations(sights: Sights) -> set[str]:
    """Return the locations of all stores on this node that have a target prefix."""
    return {each.place for stores in sights.values() for each in stores if each.prefix}


def _recorded_stores_with_prefix(records: Records) -> Iterator[tuple[str, StoreRecord]]:
    """Yield (handler, store) for each recorded store that has a target prefix."""
    return ((row.handler, each) for row in records.values() for each in row.stores if each.prefix)


def describe_store_change(known: StoreRecord, seen: StoreRecord) -> str:
    """Describe how the store `seen` differs from `known`, the earlier store of the same name.

    Return "" if they match.
    """
    if seen.place != known.place:
        return f"its store has changed from {known.place} to {seen.place}"
    if known.id and seen.id != known.id:
        return f"{seen.place} is not the same store as before: its id is {seen.id or 'missing'}, and was {known.id}"
    if _is_edited_statement(known, seen):
        return f"{seen.place} has changed, so a cleanup could delete something else"
    if _is_edited_declaration(known, seen) and seen.name.endswith(_LIMITS):
        return (
            f"{seen.place} has changed in `undo_window`, `rows_max` or `namespace`, so the files of rows that are"
            " already deleted could go sooner"
        )
    if _is_edited_declaration(known, seen):
        return (
            f"{seen.place} has changed in `place`, `columns`, `query`, `ignore`, `unnamed`, `irreversible` or `except`,"
            " so a file that a row refers to could be deleted"
        )
    if seen.options != known.options:
        return f"its options for {seen.place} have changed, so a cleanup could delete something else"
    if seen.prefix != known.prefix:
        return f"the prefix of its targets in {seen.place} has changed from {known.prefix} to {seen.prefix}"
    return ""


def name_edit(recorded: Stores, stores: Stores) -> str:
    """Return "statement", "declaration" or "options" if that is all that has changed in a handler's recorded stores.

    Return "" if nothing has changed, or if a store may have moved.
    """
    by_name = {each.name: each for each in recorded}
    has_new_place = any(each.prefix and each.name not in by_name for each in stores)
    pairs = [(_drop_unread_id(by_name[each.name], stores), each) for each in stores if each.name in by_name]
    changed = [(known, seen) for known, seen in pairs if describe_store_change(known, seen)]
    if has_new_place or not changed or not all(_differs_only_in_options(*each) for each in changed):
        return ""
    if all(_is_edited_declaration(*each) for each in changed):
        return "declaration"
    return "statement" if all(_is_edited_statement(*each) for each in changed) else "options"


def _differs_only_in_options(known: StoreRecord, seen: StoreRecord) -> bool:
    return seen.options != known.options and not describe_store_change(known, replace(seen, options=known.options))


def _is_edited_statement(known: StoreRecord, seen: StoreRecord) -> bool:
    """Return True if both records describe one statement of an `sql` handler, with different SQL or bounds.

    Such a statement is recorded like a store, with a name and a place whose form never changes.
    """
    statement = known.name.removeprefix("statements.")
    is_statement = statement != known.name and known.place == seen.place == f"the statement {statement}"
    return is_statement and seen.options != known.options


def _is_edited_declaration(known: StoreRecord, seen: StoreRecord) -> bool:
    """Return True if both records describe one declaration of an `sql` handler's references, with different options."""
    name = known.name.removeprefix("references.")
    label = f"the declaration {name.removesuffix(_LIMITS)}"
    is_declaration = name != known.name and known.name == seen.name and known.place == seen.place == label
    return is_declaration and seen.options != known.options


def _was_symlink_repointed(known: StoreRecord, seen: StoreRecord) -> bool:
    """Return True if the same path now leads to a different store, as when a symbolic link is repointed.

    The new store has a different target prefix, so no earlier cleanup can run in it.
    """
    return known.place == seen.place and known.prefix != seen.prefix and _ids_differ(known, seen)


def _ids_differ(one: StoreRecord, other: StoreRecord) -> bool:
    return bool(one.id and other.id) and one.id != other.id


def _find_same_recorded_store(seen: StoreRecord, sights: Sights, records: Records) -> tuple[str, StoreRecord | None]:
    """Find a recorded store that is the same physical store as `seen`. Return (its handler, the store), or ("", None).

    A recorded store matches in either of two cases:

    - It has the same location, and its id does not differ.
    - It has the same id, and is no longer in the node's configuration. An equal id alone is not enough, because a copy
      of a store has the same id as the original.

    Among the matches, one with the same target prefix is preferred.
    """
    places = _configured_store_locations(sights)

    def is_same_store(recorded: StoreRecord) -> bool:
        if not seen.prefix or _ids_differ(recorded, seen):
            return False
        has_moved = bool(recorded.id) and recorded.id == seen.id and recorded.place not in places
        return recorded.place == seen.place or has_moved

    twins = [(handler, each) for handler, each in _recorded_stores_with_prefix(records) if is_same_store(each)]
    return min(twins, key=lambda twin: twin[1].prefix != seen.prefix, default=("", None))


def _choose_stored_prefix(seen: StoreRecord, known: StoreRecord | None, twin: StoreRecord | None) -> str:
    """Return the prefix with which the cluster records the targets of the store `seen`.

    `known` is the handler's recorded store of the same name. `twin` is a recorded store that is physically the same as
    `seen`. The first rule that applies decides:

    - If neither exists, or the scheme of the targets has changed, use the current prefix of `seen`.
    - If there is no `known`, or `seen` has taken over the target prefix of `twin`, use the recorded prefix of `twin`.
    - Otherwise go on using the recorded prefix of `known`.
    """
    shares_targets = twin is not None and twin.prefix == seen.prefix and (known is None or known.prefix != seen.prefix)
    earlier = twin if shares_targets or known is None else known
    if earlier is not None and _get_target_scheme(earlier) == _get_target_scheme(seen):
        return earlier.spelling
    return seen.prefix


def find_duplicate_handlers(sights: Sights) -> Iterator[tuple[str, str, str]]:
    """Yield (location, first handler, second handler) wherever two handlers derive different targets for one store."""
    first: dict[tuple[str, str], tuple[str, str]] = {}
    for handler, stores in sights.items():
        for each in (each for each in stores if each.prefix):
            other, spelling = first.setdefault((each.place, each.id), (handler, each.spelling))
            if spelling != each.spelling:
                yield each.place, other, handler


# -- The voters --------------------------------------------------------------------------------------------------------


def list_handlers_to_record(sights: Sights, records: Records) -> list[str]:
    """Return the handlers whose stores the cluster should record.

    These are the handlers that are in use, and any handler that shares a store with one of them.
    """
    used = [name for name in sights if name in records or ANY_HANDLER in records]
    places = {each.place for name in used for each in sights[name] if each.prefix}
    return [name for name, stores in sights.items() if name in used or any(each.place in places for each in stores)]


def find_voter_disagreement(handler: str, own: Stores, voters: Mapping[str, Sights]) -> str | None:
    """Compare a handler's stores on this node, which the cluster has not recorded, with those that voters report.

    Return "" if this node may clean in the stores, the reason if it may not, and None if more responses are needed.
    `voters` contains the voting nodes that have responded.

    A plug-in handler may have different options on every node. If the nodes' stores also have no ids that tell them
    apart, no node can be shown to be wrong, so every node may clean. But no majority overrules a voter's other
    version of a declaration, because that version may hold a file.
    """
    seen = {voter: sights[handler] for voter, sights in voters.items() if handler in sights}
    for voter, theirs in seen.items():
        if edited := next((mine for mine in own for other in theirs if _is_edited_declaration(mine, other)), None):
            return f"the nodes disagree about {edited.place}: {voter} has other options; give every node the same"
    counts = Counter(seen.values())
    if 2 * counts[own] > len(seen):
        return ""
    for voter, theirs in seen.items():
        pairs = [(other, mine) for other in theirs for mine in own if other.name == mine.name and other != mine]
        is_majority = 2 * counts[theirs] > len(seen)
        if theirs and theirs != own and (is_majority or any(_ids_differ(*each) for each in pairs)):
            other, mine = pairs[0] if pairs else (theirs[-1], own[-1])
            here = _format_store(mine)
            there = _format_store(other)
            if here == there:
                there = "other options"
            return f"the nodes disagree about its store: this node sees {here}, but {voter} sees {there}"
    is_unreachable_somewhere = () in counts
    return None if is_unreachable_somewhere else ""


def _format_store(store: StoreRecord) -> str:
    return f"{store.place} with the id {store.id}" if store.id else store.place


def get_unanimous_stores(handler: str, voters: Collection[Sights]) -> Stores:
    """Return the handler's stores if all of these voters report the same ones, and otherwise an empty tuple."""
    seen = {sights.get(handler, ()) for sights in voters}
    return seen.pop() if len(seen) == 1 else ()


def build_updated_record(handler: str, records: Records, stores: Stores, *, only: bool = False) -> HandlerStores:
    """Return the handler's updated record, in which `stores` replace the recorded stores that have the same names.

    If `only` is True, `stores` replace all recorded stores.

    There is a special case if a store had moved, and the symbolic link that led to it now points at a different store.
    The old store then stays recorded under another name. If the link is changed back, the old store's targets therefore
    still have their recorded prefix.
    """
    row = records.get(handler, HandlerStores(handler))
    before = () if only else row.stores
    spellings = {each.name: each.spelling for each in stores}
    moved = (each for each in before if each.spelling != each.prefix)
    displaced = (each for each in moved if each.name in spellings and spellings[each.name] != each.spelling)
    renamed = (replace(each, name=each.prefix) for each in displaced)
    by_name = {each.name: each for each in (*before, *renamed, *stores)}
    return HandlerStores(handler, tuple(by_name.values()), row.revision + 1)
