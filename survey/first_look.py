"""Takes a first look at a place: finds the columns that name its files, and what mentions the other files.

It has no earlier survey to compare with, so it cannot tell a file that has lost its row from one that never had any.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from garbagetruck.survey.databases.definitions import is_definitions
from garbagetruck.survey.databases.interface import Database
from garbagetruck.survey.reading import read_all_text
from garbagetruck.survey.rules import claims
from garbagetruck.survey.rules.absent import AbsentNames
from garbagetruck.survey.rules.choosing import choose_columns
from garbagetruck.survey.rules.columns import Column, Text
from garbagetruck.survey.rules.files import Files
from garbagetruck.survey.rules.naming import Names, collect_names, find_highest_claims, list_folders_of
from garbagetruck.survey.rules.needles import Needles, is_owners_id
from garbagetruck.survey.rules.search import find_mentions
from garbagetruck.survey.rules.tables import is_log

Progress = Callable[[str, Text], None]
"""Is told of each piece of text that has been read, and of the step that read it: `names` or `mentions`."""


@dataclass(frozen=True, slots=True)
class FirstLook:
    """What the databases say of each file of a place."""

    files: Files
    columns: Mapping[Column, Names]
    """The columns that are there to name files, and what they claim."""
    claims: bytes
    """The highest claim that those columns have of each file."""
    mentions: Sequence[Column | None]
    """For each file that they do not name, a column that mentions it. It is a log's only if no other table does."""
    has_text: Mapping[str, bool]
    """For each database's title, whether it has any value at all."""
    absent: AbsentNames
    """The names for which the place has no file: all in those columns, and the paths in others that are no logs."""

    def is_named(self, file: int) -> bool:
        return claims.is_naming(self.claims[file])


def take_first_look(files: Files, databases: Sequence[Database], progress: Progress = lambda *_: None) -> FirstLook:
    """Read all text of the databases, after the place has been listed. Raise `SurveyError`."""
    for database in databases:
        database.catch_up()

    def read(step: str) -> Iterator[Text]:
        for text in read_all_text(databases):
            progress(step, text)
            yield text

    found = collect_names(files, read("names"))
    chosen = {column: found[column] for column in choose_columns(files, found)}
    highest = find_highest_claims(len(files), chosen.values())
    mentions: list[Column | None] = [None] * len(files)
    for column in sorted(found, key=is_log):
        for file in _list_held_files(files, found[column], highest):
            if not (mentions[file] or claims.is_naming(highest[file])):
                mentions[file] = column
    is_open = (
        not claims.is_naming(claim) and (not by or is_log(by)) for claim, by in zip(highest, mentions, strict=True)
    )
    needles = Needles(files, lambda file: claims.is_naming(highest[file]))
    wanted = ((file, needles.of_file(file)) for file, each in enumerate(is_open) if each)
    for file, column in find_mentions(wanted, lambda: read("mentions")):
        mentions[file] = column
    with_text = {column.database for column, names in found.items() if names.values and not is_definitions(column)}
    has_text = {each.title: each.title in with_text for each in databases}
    paths = (names.absent.of_paths for column, names in found.items() if column in chosen or not is_log(column))
    absent = AbsentNames([*paths, *(names.absent.of_bare_names for names in chosen.values())])
    return FirstLook(files, chosen, highest, mentions, has_text, absent)


def _list_held_files(files: Files, names: Names, highest: bytes) -> Iterable[int]:
    """Yield the files that a column fits in a way that a search for their names might not find."""
    yield from (file for file, claim in enumerate(names.claims) if claim > claims.SHARED_ID)
    for crowd in names.crowds:
        if crowd.claim == claims.SHARED_ID and not is_owners_id(
            crowd.files, lambda file: claims.is_naming(highest[file])
        ):
            yield from crowd.files
    if names.folders:
        for file, claim in enumerate(highest):
            if not claims.is_naming(claim) and not names.folders.isdisjoint(list_folders_of(files, file)):
                yield file
