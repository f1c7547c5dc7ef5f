"""Takes one round: lists the place, reads the databases, searches if that is needed, and writes the record.

Invariants:

- Nothing is written before the round is complete, and nothing but the mark and the record.
- The record says that a file is due before the report does, so that every deleted file can come back.
"""

import os
import secrets
from array import array
from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import replace
from itertools import batched

from garbagetruck.base.commands import PROGRAM, argument_words, format_inline
from garbagetruck.base.references import Summary
from garbagetruck.survey.databases.interface import Database
from garbagetruck.survey.databases.opening import list_own_files
from garbagetruck.survey.places.interface import Copy, PlaceStore
from garbagetruck.survey.reading import check_rights
from garbagetruck.survey.rounds import ownership, surprises
from garbagetruck.survey.rounds.judging import Judging, Seen
from garbagetruck.survey.rounds.orders import Order, Report, Return
from garbagetruck.survey.rounds.record import Hashes, Header, Record, hash_version
from garbagetruck.survey.rounds.reporting import Findings
from garbagetruck.survey.rounds.sources import Sources
from garbagetruck.survey.rules.claims import is_naming
from garbagetruck.survey.rules.columns import Column, Text
from garbagetruck.survey.rules.files import File, Files
from garbagetruck.survey.rules.naming import collect_names
from garbagetruck.survey.surveying import search_database, shorten_labels, take_survey

RETURNS_MAX = 10_000
"""The most files that come back after one round."""

type Dropped = Sequence[bytes] | None
"""The values that the triggers of version 0.8 have seen dropped for one declaration, or None if it has no triggers."""


def run_round(order: Order, store: PlaceStore, databases: Sequence[Database], elapsed_ms: Callable[[], int]) -> Report:
    """Survey a place, with one database for each declaration. Raise `SurveyError` or `RivalError`.

    `elapsed_ms` returns the real time since `order.began_ms`, which is never less than the cluster time since then.
    """
    declarations = list(map(shorten_labels, order.declarations, databases, strict=True))
    return _Round(replace(order, declarations=declarations), store, databases, elapsed_ms).run()


class _Round:
    def __init__(
        self, order: Order, store: PlaceStore, databases: Sequence[Database], elapsed_ms: Callable[[], int]
    ) -> None:
        self._order = order
        self._store = store
        self._databases = databases
        self._elapsed_ms = elapsed_ms
        self._hashes = Hashes(order.owner.key, order.target)
        self._sources = Sources(order.declarations, self._hashes)
        self._earlier = Record()
        self._copies: list[Copy] = []
        self._obstacle = ""
        self._labels = dict(self._sources.labels)

    def run(self) -> Report:
        order = self._order
        for database, declaration in zip(self._databases, self._order.declarations, strict=True):
            check_rights(database, declaration.ignore)
        ownership.require_no_rival(self._store, order.owner)
        if order.serial:  # otherwise a record is another cluster's, or its evidence has ended with its declaration
            self._earlier = Record.decode(self._store.read_record(), self._hashes)
        situation = self._identify_situation()
        seen = self._look()
        header = self._earlier.header
        starts_again = header.serial != order.serial or {header.situation, self._identify_situation()} != {situation}
        judging = Judging(order, self._earlier, self._sources, seen, starts_again=starts_again)
        judging.compare_with_rows()
        search_ms = judging.find_next_search_ms(for_mentioned=True)
        if search_ms is not None and search_ms <= order.began_ms and not self._obstacle:
            judging.note_search(self._search(seen.files, judging), self._now_ms())
        missing = self._count_missing(seen)
        has_more_missing = order.previous is not None and surprises.has_risen(missing, order.missing_approved)
        judging.let_go(is_allowed=not (self._obstacle or has_more_missing))
        ownership.mark_place(self._store, order.owner)
        serial = self._write_record(judging, situation)
        return self._report(serial, seen, judging, missing, has_more_missing=has_more_missing)

    def _now_ms(self) -> int:
        """Return a time after the last survey, so that an approval of that one covers nothing of this one."""
        previous = self._order.previous
        return max(self._order.began_ms + self._elapsed_ms(), previous.ended_ms if previous else 0) + 1

    def _identify_situation(self) -> int:
        identities = (each.identify() for each in self._databases)
        return self._hashes.of_words(str(self._order.owner.incarnation), *identities)

    # -- looking -----------------------------------------------------------------------------------------------------

    def _look(self) -> Seen:
        order = self._order
        files = Files(self._store.list_files())
        listed = len(files)
        keys = array("Q", map(self._hashes.of_path, files.list_raw_paths()))
        linked = self._store.list_linked() | self._list_files_of_databases()
        ownership.require_no_rival(self._store, order.owner)  # the listing has found the marks below the place
        if not order.policy.irreversible:
            self._obstacle = self._store.find_undo_problem()
        named = zip(self._databases, order.declarations, strict=True)
        dropped = [database.read_dropped_values(declaration.name) for database, declaration in named]
        copies = self._list_copies(may_be_any=self._may_have_unknown_deletions(dropped))
        for key in keys if copies else ():
            copies.pop(key, None)
        self._copies = list(copies.values())
        self._add(files, keys, (each.file for each in self._copies))
        absent = {self._hash(path): path for path in (*order.ended, *order.orphans)}
        for key in keys if absent else ():
            absent.pop(key, None)
        self._add(files, keys, (File(path, 0, 0, 0, 0) for path in absent.values()))
        pairs = zip(self._databases, self._order.declarations, strict=True)
        sightings = [take_survey(files, database, declaration) for database, declaration in pairs]
        return Seen(
            files=files,
            keys=keys,
            listed=listed,
            copies=len(self._copies),
            sightings=sightings,
            columns=dict(self._list_columns()),
            dropped=dict(self._read_triggers(files, dropped)),
            linked=linked,
            at_ms=self._now_ms(),
        )

    def _hash(self, path: str) -> int:
        return self._hashes.of_path(path.encode(errors="surrogateescape"))

    def _add(self, files: Files, keys: array[int], more: Iterable[File]) -> None:
        added = list(more)
        files.extend(added)
        keys.extend(self._hash(each.path) for each in added)

    def _list_files_of_databases(self) -> set[str]:
        start = os.path.join(self._store.folder, "")  # noqa: PTH118 - it adds the slash, also to no folder
        own = list_own_files(self._databases) if start else ()
        return {each.removeprefix(start) for each in own if each.startswith(start)}

    def _may_have_unknown_deletions(self, dropped: Sequence[Dropped]) -> bool:
        """Return True if files may have been deleted for their rows of which the earlier record does not know."""
        order = self._order
        if order.serial:
            return bool(order.owner.overruled) or self._earlier.header.serial != order.serial
        return bool(self._store.read_marks()) or any(each is not None for each in dropped)

    def _list_copies(self, *, may_be_any: bool) -> dict[int, Copy]:
        """Return, by key, a copy of each file that surveys have had deleted, or may have."""
        earlier = self._earlier
        if not (may_be_any or any(each.due for each in earlier.entries)):
            return {}
        copies: dict[int, Copy] = {}
        for copy in self._store.list_copies():
            key = self._hash(copy.file.path)
            entry = earlier.find(key)
            if entry and entry.due and entry.version == hash_version(copy.file.size, copy.file.version):
                copies[key] = copy
            elif may_be_any or (entry and entry.due):
                copies.setdefault(key, copy)
        return copies

    def _list_columns(self) -> Iterator[tuple[int, Column]]:
        """Yield the declared columns with their sources, and learn the labels of all that may mention a file."""
        for database, sources in zip(self._databases, self._sources.by_declaration, strict=True):
            for column in database.list_columns():
                self._labels[self._hashes.of_words(column.label)] = column.label
                if column.label in sources:
                    yield sources[column.label], column

    def _read_triggers(self, files: Files, all_dropped: Sequence[Dropped]) -> Iterator[tuple[int, tuple[int, int]]]:
        """Note the triggers of version 0.8 as an obstacle. At a first survey, yield the files that they saw go."""
        order = self._order
        for dropped, declaration, sources in zip(
            all_dropped, order.declarations, self._sources.by_declaration, strict=True
        ):
            if dropped is None:
                continue
            remove = format_inline(PROGRAM, "handler", "sql", *argument_words(declaration.handler), "--remove")
            self._obstacle = f"its database still has the triggers of version 0.8; run the SQL that {remove} prints"
            if self._earlier.header.serial or not declaration.columns:
                continue
            column = Column("", "", "", "")
            orphans = (each.encode(errors="surrogateescape") for each in order.orphans)
            texts = (Text(column, b"\0".join(some)) for some in batched([*dropped, *orphans], 1_000))
            for names in collect_names(files, texts).values():
                source = sources[declaration.columns[0]]
                yield from ((file, (source, claim)) for file, claim in enumerate(names.claims) if is_naming(claim))

    def _search(self, files: Files, judging: Judging) -> dict[int, int]:
        suspects = judging.list_suspects()
        mentions: dict[int, int] = {}
        for database, declaration in zip(self._databases, self._order.declarations, strict=True):
            for file, column in search_database(files, suspects, database, declaration).items():
                mentions[file] = self._hashes.of_words(column.label)
                self._labels[mentions[file]] = column.label
        return mentions

    def _count_missing(self, seen: Seen) -> int:
        """A row whose file was written after the listing is no surprise, so a rise is checked by listing again."""
        missing = sum(names.missing for each in seen.sightings for names in each.names.values())
        if self._order.previous is None or not surprises.has_risen(missing, self._order.missing_approved):
            return missing
        known = set(seen.keys)
        newcomers = sum(self._hash(each.path) not in known for each in self._store.list_files())
        return max(0, missing - newcomers)

    # -- writing -----------------------------------------------------------------------------------------------------

    def _write_record(self, judging: Judging, situation: int) -> str:
        """Write the record unless it is unchanged, and return its serial."""
        earlier = self._earlier
        header = Header(
            serial=self._order.serial,
            number=earlier.header.number + (judging.has_new_files or not earlier.header.number),
            situation=situation,
            declarations=self._sources.list_for_header(),
            searched_ms=judging.windows.searched_ms,
            exceeded=judging.rows_max if judging.excess_ms else None,
        )
        entries = judging.entries.sort()
        if header.serial and header == earlier.header and entries.rows == earlier.entries.rows:
            return header.serial
        header = replace(header, serial=secrets.token_hex(8))
        self._store.write_record(Record(header, entries).encode(self._hashes))
        return header.serial

    def _report(self, serial: str, seen: Seen, judging: Judging, missing: int, *, has_more_missing: bool) -> Report:
        findings = Findings(self._order, seen, judging, self._labels)
        findings.collect()
        summary = Summary(
            began_ms=self._order.began_ms,
            ended_ms=self._now_ms(),
            searched_ms=judging.windows.searched_ms,
            amounts=findings.list_amounts(),
            examples=findings.list_examples(),
            going=findings.list_going(),
            coming=findings.list_coming(),
            coming_examples=findings.list_coming_examples(),
            handing_over=len(findings.due),
            handing_over_examples=findings.list_last_due(),
            excess_from_ms=min(judging.excess_ms, default=0),
            excess_until_ms=max(judging.excess_ms, default=0),
            rows_max=judging.rows_max,
            missing=missing,
            has_more_missing=has_more_missing,
            columns_with_missing=_list_columns_with_missing(seen),
            skipped=sum(each.error is not None for each in self._store.skipped),
            mentioning=findings.list_mentioning(),
            obstacle=self._obstacle,
        )
        returns = [
            Return(self._copies[number - seen.listed], self._labels[judging.entries[number].mention])
            for number in judging.returning[:RETURNS_MAX]
        ]
        return Report(
            serial=serial,
            summary=summary,
            verdicts=findings.verdicts,
            due=findings.due,
            returns=returns,
            has_more=findings.has_more or len(judging.returning) > RETURNS_MAX,
            next_search_ms=None if self._obstacle else judging.find_next_search_ms(for_mentioned=False),
        )


def _list_columns_with_missing(seen: Seen) -> list[tuple[str, int, int]]:
    return [
        (column.label, names.values, names.missing)
        for sighting in seen.sightings
        for column, names in sighting.names.items()
        if names.missing
    ]
