"""Makes the suggestions for a place, and works out what they would free by the rules of `surveying.py`."""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from heapq import nsmallest
from itertools import chain

from garbagetruck.survey.databases.interface import Database
from garbagetruck.survey.first_look import FirstLook
from garbagetruck.survey.rules import claims
from garbagetruck.survey.rules.columns import Column
from garbagetruck.survey.rules.evidence import may_go_unnamed
from garbagetruck.survey.rules.paths import is_distinct
from garbagetruck.survey.suggestions.derived import UNKNOWN, Derived, find_derived
from garbagetruck.survey.suggestions.folders import Standing, choose_folders
from garbagetruck.survey.suggestions.logs import write_pattern
from garbagetruck.survey.suggestions.queries import CheckedQuery, build_query
from garbagetruck.survey.suggestions.records import Amount, Ignore, Query, Suggestions, Unnamed
from garbagetruck.survey.suggestions.searches import Searches
from garbagetruck.survey.suggestions.strangers import find_strangers

SAMPLES = 3


def suggest(
    look: FirstLook, databases: Sequence[Database], young_after_s: float, needed: Collection[int] = ()
) -> Suggestions:
    """Return the suggestions. A file that has changed after `young_after_s` is not counted as freed.

    `needed` has the files that are in use although no row may tell. No folder is suggested in which one would go.
    This reads the databases again, and runs the queries that it suggests. Raise `SurveyError`.
    """
    searches = Searches(look, databases)
    derived = find_derived(look, searches.logs, needed)
    in_drafts = searches.find_originals_in_use(derived)
    naming = {column.database for column in look.columns}
    built = {each.title: build_query(look, derived, in_drafts, each) for each in databases if each.title in naming}
    queries = {title: query for title, query in built.items() if query}
    is_held = bytes(map(bool, look.claims))
    for query in queries.values():
        is_held = bytes(held or bool(matched) for held, matched in zip(is_held, query.matched, strict=True))
    outlook = _Outlook(look, derived, is_held, searches.find_mentions(), searches.logs)
    unfound = searches.find_known_by_id(outlook.mentions).union(needed, derived.from_absent)
    standings = outlook.list_standings(in_drafts, unfound)
    folders = choose_folders(look.files, derived.shapes, standings)
    is_freed = bytes(
        outlook.is_loose(file) and changed_s <= young_after_s and may_go_unnamed(look.files.get_path(file), folders)
        for file, changed_s in enumerate(look.files.changed_s)
    )
    return Suggestions(
        queries={title: outlook.describe_query(each) for title, each in queries.items()},
        ignores={
            title: outlook.describe_ignore(title, is_freed) for title in {each.database for each in searches.logs}
        },
        unnamed=outlook.describe_unnamed(folders, is_freed) if folders else None,
        originals=derived.originals,
    )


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

    def list_spared_by_logs(self) -> Iterator[int]:
        return (file for file, by in enumerate(self.mentions) if by and self.is_loose(file))

    def list_standings(self, in_drafts: Collection[int], unfound: Collection[int]) -> bytearray:
        """`unfound` has the files in use that a survey's search would not find."""

        def is_in_use(file: int) -> bool:
            return self.look.is_named(file) or file in in_drafts or file in unfound

        standings = bytearray(map(self._find_standing, range(len(self.is_held))))
        derived_in_use = (file for file in self.derived.list_needed() if is_in_use(self.derived.originals[file]))
        for file in filter(self.is_loose, chain(unfound, derived_in_use)):
            standings[file] = Standing.ENDANGERED
        return standings

    def describe_query(self, query: CheckedQuery) -> Query:
        files = self.look.files
        originals = self.derived.originals
        example = next(file for file in self.derived.list_needed() if query.matched[file])
        kept = (file for file, matched in enumerate(query.matched) if matched and not self.look.is_named(file))
        paths = files.get_path(example), files.get_path(originals[example])
        return Query(sql=query.sql, keeps=Amount.add_up(files, kept), example=paths)

    def describe_ignore(self, title: str, is_freed: bytes) -> Ignore:
        def list_spared() -> Iterator[int]:
            return (file for file in self.list_spared_by_logs() if (by := self.mentions[file]) and by.database == title)

        return Ignore(
            patterns=sorted({write_pattern(each) for each in self.logs if each.database == title}),
            spares=Amount.add_up(self.look.files, list_spared()),
            frees=Amount.add_up(self.look.files, filter(is_freed.__getitem__, list_spared())),
        )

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
            strangers=find_strangers(files, self.derived.shapes, is_freed),
            samples=list(map(files.get_path, nsmallest(SAMPLES, list_freed(), key=files.modified_s.__getitem__))),
        )

    def _is_mentioned(self, file: int) -> bool:
        return self.mentions[file] is not None and self.mentions[file] not in self.logs

    def _may_fit_by_chance(self, file: int) -> bool:
        claim = self.look.claims[file]
        if claim != claims.BY_NAME:
            return claims.NONE < claim <= claims.HELD and not self.derived.is_likely[file]
        path = self.look.files.get_raw_path(file)
        return b"/" in path and not is_distinct(path)

    def _find_standing(self, file: int) -> Standing:
        state = self.derived.states[file]
        if self.is_held[file]:
            return Standing.FITTED if self._may_fit_by_chance(file) else Standing.NAMED
        return Standing.UNKNOWN if state == UNKNOWN and not self.derived.is_likely[file] else Standing.ACCOUNTED
