"""Makes the suggestions for a place, and works out what they would free by the rules of `surveying.py`."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from heapq import nsmallest
from itertools import groupby

from garbagetruck.survey.databases.interface import Database
from garbagetruck.survey.first_look import FirstLook
from garbagetruck.survey.rules import claims
from garbagetruck.survey.rules.columns import Column, Text
from garbagetruck.survey.rules.evidence import list_needles, may_go_unnamed
from garbagetruck.survey.rules.search import find_mentions
from garbagetruck.survey.suggestions.derived import MENTIONED, UNKNOWN, Derived, find_derived
from garbagetruck.survey.suggestions.folders import Standing, choose_folders
from garbagetruck.survey.suggestions.logs import list_ignorable_columns, write_pattern
from garbagetruck.survey.suggestions.queries import CheckedQuery, build_query
from garbagetruck.survey.suggestions.records import Amount, Ignore, Query, Suggestions, Unnamed

SAMPLES = 3


def suggest(look: FirstLook, databases: Sequence[Database], young_after_s: float) -> Suggestions:
    """Return the suggestions. A file that has changed after `young_after_s` is not counted as freed.

    This reads the databases again, and runs the queries that it suggests. Raise `SurveyError`.
    """
    derived = find_derived(look)
    naming = {column.database for column in look.columns}
    built = {each.title: build_query(look, derived, each) for each in databases if each.title in naming}
    queries = {title: query for title, query in built.items() if query}
    columns = {each.title: each.list_columns() for each in databases}
    logs = {column for own in columns.values() for column in list_ignorable_columns(own, look.columns)}
    is_held = bytes(map(bool, look.claims))
    for query in queries.values():
        is_held = bytes(held or bool(matched) for held, matched in zip(is_held, query.matched, strict=True))
    mentions = _search(look, databases, [each for own in columns.values() for each in own], logs)
    outlook = _Outlook(look, derived, is_held, mentions, logs)
    folders = choose_folders(look.files, outlook.list_standings())
    is_freed = bytes(
        outlook.is_loose(file) and changed_s <= young_after_s and may_go_unnamed(look.files.get_path(file), folders)
        for file, changed_s in enumerate(look.files.changed_s)
    )
    ignores = outlook.describe_ignores(is_freed)
    return Suggestions(
        queries={title: outlook.describe_query(each) for title, each in queries.items()},
        ignores=ignores,
        unnamed=outlook.describe_unnamed(folders, is_freed) if folders else None,
        originals=derived.originals,
    )


def _search(
    look: FirstLook, databases: Sequence[Database], columns: Sequence[Column], logs: Collection[Column]
) -> list[Column | None]:
    """Return a column for each file that a survey's search would find. It is one of `logs` only if no other has it.

    A first look also takes it as a mention if a column has the id or the folder of a file. A survey does not.
    """
    by_title = {each.title: each for each in databases}

    def read() -> Iterator[Text]:
        for title, own in groupby(sorted(columns, key=logs.__contains__), lambda each: each.database):
            yield from by_title[title].read(list(own))

    files = look.files
    wanted = ((file, list_needles(files.get_raw_path(file), None)) for file, by in enumerate(look.mentions) if by)
    mentions: list[Column | None] = [None] * len(files)
    for file, column in find_mentions(wanted, read):
        mentions[file] = column
    return mentions


@dataclass(frozen=True, slots=True)
class _Outlook:
    """What a survey would say of each file, with the suggested queries and without the logs."""

    look: FirstLook
    derived: Derived
    is_held: bytes
    """True if a declared column or a query names or holds the file."""
    mentions: Sequence[Column | None]
    logs: Collection[Column]

    def is_loose(self, file: int) -> bool:
        """Return True if the file would go, were its folder in `unnamed`."""
        return not (self.is_held[file] or self._is_mentioned(file))

    def list_standings(self) -> bytearray:
        standings = bytearray(map(self._find_standing, range(len(self.is_held))))
        for file in self.derived.list_needed():
            if self.is_loose(file):
                standings[file] = Standing.ENDANGERED
        return standings

    def describe_query(self, query: CheckedQuery) -> Query:
        files, originals = self.look.files, self.derived.originals
        example = next(file for file in self.derived.list_needed() if query.matched[file])
        kept = (file for file, matched in enumerate(query.matched) if matched and not self.look.is_named(file))
        paths = files.get_path(example), files.get_path(originals[example])
        return Query(sql=query.sql, keeps=Amount.add_up(files, kept), example=paths)

    def describe_ignores(self, is_freed: bytes) -> Mapping[str, Ignore]:
        def list_spared(title: str) -> Iterator[int]:
            return (
                file for file, by in enumerate(self.mentions) if by and by.database == title and self.is_loose(file)
            )

        files = self.look.files
        sparing = {by for file, by in enumerate(self.mentions) if by and self.is_loose(file)}
        return {
            title: Ignore(
                patterns=sorted({write_pattern(each) for each in self.logs if each.database == title}),
                spares=Amount.add_up(files, list_spared(title)),
                frees=Amount.add_up(files, filter(is_freed.__getitem__, list_spared(title))),
            )
            for title in sorted({each.database for each in sparing})
        }

    def describe_unnamed(self, folders: Sequence[str], is_freed: bytes) -> Unnamed:
        files = self.look.files

        def list_freed() -> Iterator[int]:
            return (file for file, each in enumerate(is_freed) if each)

        kept_by_query = (
            file
            for file, claim in enumerate(self.look.claims)
            if claim == claims.NONE and self.is_held[file] and not self._is_mentioned(file)
            if may_go_unnamed(files.get_path(file), folders)
        )
        return Unnamed(
            folders=sorted(folders),
            frees=Amount.add_up(files, list_freed()),
            frees_without_ignore=Amount.add_up(files, (each for each in list_freed() if not self.mentions[each])),
            needs_query=Amount.add_up(files, kept_by_query),
            samples=list(map(files.get_path, nsmallest(SAMPLES, list_freed(), key=files.modified_s.__getitem__))),
        )

    def _is_mentioned(self, file: int) -> bool:
        return self.mentions[file] is not None and self.mentions[file] not in self.logs

    def _find_standing(self, file: int) -> Standing:
        state = self.derived.states[file]
        if self.is_held[file]:
            return Standing.NAMED
        if state == MENTIONED and self.is_loose(file):
            return Standing.ENDANGERED
        return Standing.UNKNOWN if state == UNKNOWN and not self.derived.is_likely[file] else Standing.ACCOUNTED
