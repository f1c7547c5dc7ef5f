"""Gives each file its standing, from the earlier record and from what the databases say now. This module is pure.

Invariants (I19):

- A file waits only on evidence for this very file, or in a folder of `unnamed`.
- Whatever needs or changes a file ends its undo window. So does the end of a cleanup that the file has outlived.
- A file that no row has ever named waits until a row names a path that was first listed later.
- A file is due only if its window is over, and neither a surprise nor an obstacle stands against it.
"""

from array import array
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass

from garbagetruck.base.references import Standing
from garbagetruck.base.units import DAY_MS, MS_PER_S
from garbagetruck.survey.rounds import surprises
from garbagetruck.survey.rounds.orders import Order
from garbagetruck.survey.rounds.record import (
    LEASE,
    MAY_HAVE_BEEN_DUE,
    NO_SOURCE,
    WAS_DUE,
    Entries,
    Entry,
    Record,
    hash_version,
)
from garbagetruck.survey.rounds.sources import QUERY, Sources
from garbagetruck.survey.rounds.windows import SEARCHES_NEEDED, Windows
from garbagetruck.survey.rules.columns import Column
from garbagetruck.survey.rules.evidence import Evidence, Sighting, may_go_unnamed
from garbagetruck.survey.rules.files import File, Files
from garbagetruck.survey.surveying import Suspect

_FIRST_ORDER = -(1 << 62)
"""The first round orders files by their times, below all orders of later rounds, which count from 1."""
_TIME_MS_MAX = 1 << 61


@dataclass(frozen=True, slots=True, kw_only=True)
class Seen:
    """What one round has seen."""

    files: Files
    """First the listed files. Then the deleted ones that can come back, and then those that only resources have."""
    keys: Sequence[int]
    listed: int
    copies: int
    sightings: Sequence[Sighting]
    """One for each declaration."""
    columns: Mapping[int, Column]
    """The declared columns, by their source."""
    dropped: Mapping[int, tuple[int, int]]
    """The source and the claim of each file whose row the triggers of version 0.8 have seen going."""
    linked: Collection[str]
    at_ms: int
    """When the databases had been read."""


class Judging:
    """Judges the files of one round. Call the public methods in the order in which they are defined."""

    def __init__(self, order: Order, earlier: Record, sources: Sources, seen: Seen, *, starts_again: bool) -> None:
        self._order = order
        self._policy = order.policy
        self._earlier = earlier
        self._sources = sources
        self._lasting = sources.select_lasting(earlier.header)
        self._seen = seen
        self._starts_again = starts_again
        self._is_record_in_doubt = earlier.header.serial != order.serial
        self._previous_ms = order.previous.began_ms if order.previous else -1
        self._kept = set(order.kept)
        self._newest_named = _FIRST_ORDER
        self._named = 0
        self.entries = Entries()
        """One for each file, by its number. More follow for deleted files that only count towards `rows_max`."""
        self.suspects = array("I")
        """The files that nothing needs, unless a column mentions them."""
        self.returning: list[int] = []
        self.windows = Windows(order.policy, None if starts_again else earlier.header.searched_ms)
        self.has_new_files = False
        self.rows_max = 0
        self.excess_ms: set[int] = set()

    def compare_with_rows(self) -> None:
        seen = self._seen
        for number, file in enumerate(seen.files):
            if number < seen.listed:
                self.entries.append(self._judge_listed(number, file))
            elif number < seen.listed + seen.copies:
                self.entries.append(self._judge_deleted(number, file))
            else:
                self.entries.append(Entry(seen.keys[number], 0, 0, 0))
        for number in self.suspects:
            entry = self.entries[number]
            if entry.standing == Standing.WAITING and not self._is_confirmed(entry):
                self.entries[number] = entry._replace(standing=Standing.UNCONFIRMED)

    def find_next_search_ms(self, *, for_mentioned: bool) -> int | None:
        """Return when a search is next needed. A mentioned file needs one whenever one is allowed."""
        entries = filter(self._is_confirmed, map(self.entries.__getitem__, self.suspects))
        wanting = (each for each in entries if for_mentioned or each.standing == Standing.WAITING)
        return min(map(self.windows.find_next_search_ms, wanting), default=None)

    def list_suspects(self) -> list[Suspect]:
        return [Suspect(number, self._recall_evidence(self.entries[number])) for number in self.suspects]

    def note_search(self, mentions: Mapping[int, int], ended_ms: int) -> None:
        """Take the result of a search for all suspects, which has the hash of a column for each that it has found."""
        self.windows = Windows(self._policy, self._order.began_ms)
        for number in self.suspects:
            entry = self.entries[number]
            if number in mentions:
                entry = _end_window(entry, Standing.MENTIONED)._replace(mention=mentions[number])
            else:
                entry = entry._replace(
                    standing=Standing.WAITING if self._is_confirmed(entry) else Standing.UNCONFIRMED,
                    missed_ms=entry.missed_ms or ended_ms,
                    mention=NO_SOURCE,
                    searches=min(entry.searches + 1, SEARCHES_NEEDED),
                )
            self.entries[number] = entry

    def let_go(self, *, is_allowed: bool) -> None:
        """Decide which of the waiting files are due, and which wait for an approval."""
        waiting = [number for number in self.suspects if self.entries[number].standing == Standing.WAITING]
        missed = Counter(self.entries[number].missed_ms for number in waiting)
        missed.update(each.missed_ms for each in self._carry_deleted())
        unapproved = Counter({at_ms: count for at_ms, count in missed.items() if at_ms > self._order.approved_ms})
        self.rows_max = surprises.choose_rows_max(self._policy.rows_max, self._named + len(waiting))
        exceeded = self._earlier.header.exceeded
        if exceeded is not None and exceeded < self.rows_max and surprises.find_excess(unapproved, exceeded):
            self.rows_max = exceeded
        excess_ms = surprises.find_excess(unapproved, self.rows_max)
        room = self._order.room
        for number in waiting:
            entry = self.entries[number]
            if entry.missed_ms in excess_ms:
                self.excess_ms.add(entry.missed_ms)
                self.entries[number] = entry._replace(standing=Standing.EXCESS)
            elif is_allowed and self.windows.is_over(entry):
                has_cleanup = self._has_cleanup(self._seen.files.get_path(number))
                is_handed_over = has_cleanup or room > 0
                self.entries[number] = entry._replace(standing=Standing.DUE, due=WAS_DUE, is_handed_over=is_handed_over)
                room -= not has_cleanup

    def find_naming(self, number: int) -> tuple[int, Evidence] | None:
        """Return the source that names a file now, and how it does."""
        for sighting, sources in zip(self._seen.sightings, self._sources.by_declaration, strict=True):
            if evidence := sighting.find_evidence(number):
                return sources[evidence.column.label if evidence.column else QUERY], evidence
        return None

    # -- files that are there ----------------------------------------------------------------------------------------

    def _judge_listed(self, number: int, file: File) -> Entry:
        earlier = self._earlier.find(self._seen.keys[number])
        entry = self._review_due(self._carry_over(number, file, earlier), file.path)
        if naming := self.find_naming(number):
            source, evidence = naming
            self._named += 1
            if evidence.column or evidence.claim == len(self._seen.files.get_raw_path(number)):
                self._newest_named = max(self._newest_named, entry.path_order)
            return _end_window(entry, Standing.NAMED)._replace(source=source, claim=evidence.claim)
        entry = self._add_other_evidence(number, file.path, entry, is_new=earlier is None)
        if standing := self._find_need(number, file.path, entry):
            return _end_window(entry, standing)
        self.suspects.append(number)
        if entry.standing == Standing.MENTIONED:
            return entry
        may_be_restored = entry.is_handed_over and not self._has_cleanup(file.path)
        was_just_leased = file.path in self._order.ended and self._order.ended[file.path] >= self._previous_ms
        if self._starts_again or may_be_restored or was_just_leased or not entry.missed_ms:
            entry = entry._replace(missed_ms=self._seen.at_ms, searches=0)
        return entry._replace(standing=Standing.WAITING, is_handed_over=False)

    def _review_due(self, entry: Entry, path: str) -> Entry:
        """Note in how far a deletion of this file, from now on, would be the cluster's own."""
        if self._is_record_in_doubt and not entry.due and self._has_cleanup(path):
            return entry._replace(due=MAY_HAVE_BEEN_DUE)
        if entry.due == WAS_DUE and not (Standing(entry.standing).is_going or self._has_cleanup(path)):
            return entry._replace(due=MAY_HAVE_BEEN_DUE)
        return entry

    def _has_cleanup(self, path: str) -> bool:
        return path in self._order.orphans or path in self._order.ended

    def _carry_over(self, number: int, file: File, earlier: Entry | None) -> Entry:
        """Return what still holds of the earlier entry."""
        version = hash_version(file.size, file.version)
        if earlier is None or earlier.version != version:
            self.has_new_files = True
            order = self._earlier.header.number or _FIRST_ORDER + int(_clamp_time_ms(file.modified_s * MS_PER_S))
            if earlier is None:
                return Entry(self._seen.keys[number], version, order, order)
            return Entry(earlier.key, version, earlier.path_order, order, due=earlier.due and MAY_HAVE_BEEN_DUE)
        if earlier.source not in self._lasting and earlier.source != NO_SOURCE:
            return _end_window(earlier, Standing.NEVER_NAMED)._replace(source=NO_SOURCE, claim=0)
        if earlier.standing in (Standing.GONE, Standing.WANTED_BACK):
            return _end_window(earlier, Standing.NEVER_NAMED)
        return earlier

    def _add_other_evidence(self, number: int, path: str, entry: Entry, *, is_new: bool) -> Entry:
        """A lease that ended before the last survey says nothing of a file that was written since."""
        if entry.source != NO_SOURCE:
            return entry
        if number in self._seen.dropped:
            source, claim = self._seen.dropped[number]
            return entry._replace(source=source, claim=claim)
        if path in self._order.ended and (is_new or self._order.ended[path] > self._previous_ms):
            return entry._replace(source=LEASE)
        return entry

    def _find_need(self, number: int, path: str, entry: Entry) -> Standing | None:
        """Return why a file that no row names stays, whatever a search would find."""
        order = self._order
        evidence = self._recall_evidence(entry)
        if any(each.is_needed(number, evidence) for each in self._seen.sightings):
            return Standing.HELD
        if self._policy.is_excepted(path):
            return Standing.EXCEPTED
        if _is_covered(path, self._seen.linked):
            return Standing.LINKED
        if _is_covered(path, order.leased):
            return Standing.LEASED
        if (entry.standing == Standing.KEPT or path in self._kept) and path not in order.ended:
            return Standing.KEPT
        if entry.source == NO_SOURCE and not may_go_unnamed(path, self._policy.unnamed):
            return Standing.NEVER_NAMED
        return None

    def _recall_evidence(self, entry: Entry) -> Evidence | None:
        if entry.source in (NO_SOURCE, LEASE):
            return None
        return Evidence(self._seen.columns.get(entry.source), entry.claim)

    def _is_confirmed(self, entry: Entry) -> bool:
        """Return False while the application may have moved to another database, which has the file's row."""
        return entry.source not in (NO_SOURCE, LEASE) or entry.file_order < self._newest_named

    # -- files that were deleted -------------------------------------------------------------------------------------

    def _judge_deleted(self, number: int, file: File) -> Entry:
        key = self._seen.keys[number]
        version = hash_version(file.size, file.version)
        entry = self._earlier.find(key)
        if entry is None or entry.version != version or not entry.due:
            entry = Entry(key, version, _FIRST_ORDER, _FIRST_ORDER, due=MAY_HAVE_BEEN_DUE)
        naming = self.find_naming(number)
        wanting = naming[0] if naming else self._find_source_of_folder(number)
        if wanting == NO_SOURCE:
            missed_ms = 0 if entry.standing == Standing.WANTED_BACK else entry.missed_ms
            return entry._replace(standing=Standing.GONE, missed_ms=missed_ms)
        if entry.standing != Standing.WANTED_BACK or self._starts_again:
            entry = entry._replace(missed_ms=self._seen.at_ms)
        is_sure = False
        if naming:
            source, evidence = naming
            entry = entry._replace(source=source, claim=evidence.claim)
            is_sure = entry.due == WAS_DUE and not surprises.may_recur(self._seen.files.get_raw_path(number), evidence)
        if is_sure or entry.missed_ms <= self._order.approved_ms:
            self.returning.append(number)
        return entry._replace(standing=Standing.WANTED_BACK, mention=wanting)

    def _find_source_of_folder(self, number: int) -> int:
        for sighting, sources in zip(self._seen.sightings, self._sources.by_declaration, strict=True):
            if column := sighting.find_column_of_folder(number):
                return sources[column.label]
        return NO_SOURCE

    def _carry_deleted(self) -> Iterator[Entry]:
        """Yield the deleted files that count towards `rows_max`, and keep an entry for those without a copy."""
        seen = self._seen
        copies = map(self.entries.__getitem__, range(seen.listed, seen.listed + seen.copies))
        yield from (each for each in copies if each.standing == Standing.GONE and each.missed_ms)
        since_ms = 0 if self._earlier.header.exceeded is not None else seen.at_ms - DAY_MS
        recent = {
            each.key: each
            for each in self._earlier.entries
            if each.standing in (Standing.DUE, Standing.GONE) and each.missed_ms > max(since_ms, 0)
        }
        for key in seen.keys[: seen.listed + seen.copies] if recent else ():
            recent.pop(key, None)
        for each in recent.values():
            self.entries.append(each._replace(standing=Standing.GONE))
            yield each


def _end_window(entry: Entry, standing: Standing) -> Entry:
    return entry._replace(standing=standing, missed_ms=0, searches=0, mention=NO_SOURCE)


def _clamp_time_ms(time_ms: float) -> float:
    return min(max(time_ms, 0), _TIME_MS_MAX)


def _is_covered(path: str, paths: Collection[str]) -> bool:
    """Return True if `paths` has the file, or a folder above it."""
    while paths and path not in paths:
        if not path:
            return False
        path = path.rpartition("/")[0]
    return bool(paths)
