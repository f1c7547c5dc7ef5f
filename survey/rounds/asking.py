"""Answers questions about single files between the rounds: from the record, or for an erasure from the rows."""

from collections.abc import Collection, Iterable, Sequence

from garbagetruck.base.references import Declaration, Holding, Summary
from garbagetruck.survey.databases.interface import Database
from garbagetruck.survey.places.interface import PlaceStore
from garbagetruck.survey.rounds.orders import Policy
from garbagetruck.survey.rounds.record import Hashes, Record
from garbagetruck.survey.rounds.reporting import build_verdict
from garbagetruck.survey.rounds.sources import QUERY, Sources
from garbagetruck.survey.rounds.windows import Windows
from garbagetruck.survey.rules.evidence import Sighting
from garbagetruck.survey.rules.files import File, Files
from garbagetruck.survey.surveying import shorten_labels, take_survey


class Recollection:
    """What the record of a place says of its files. It is no basis for a deletion."""

    def __init__(
        self, stored: bytes | None, hashes: Hashes, declarations: Sequence[Declaration], summary: Summary
    ) -> None:
        self._hashes = hashes
        self._record = Record.decode(stored, hashes)
        self._windows = Windows(Policy.of(declarations), self._record.header.searched_ms)
        self._labels = Sources(declarations, hashes).labels | {
            hashes.of_words(each): each for each in summary.mentioning
        }

    def recall(self, path: str) -> Holding:
        entry = self._record.find(self._hashes.of_path(path.encode(errors="surrogateescape")))
        if entry is None:
            return Holding()
        verdict = build_verdict(entry, self._windows, self._labels)
        return Holding(standing=verdict.standing, column=verdict.column, goes_ms=verdict.goes_ms)


def find_naming_columns(
    paths: Collection[str], store: PlaceStore, databases: Sequence[Database], declarations: Sequence[Declaration]
) -> dict[str, str]:
    """Return a column that names each of the paths now, if there is one. A `*` does not count. Raise `SurveyError`.

    The files need not exist. A value that fits a path may mean another file, so then the place is listed, too.
    """
    asked = [File(path, 0, 0, 0, 0) for path in paths]

    def find_among(others: Iterable[File]) -> dict[str, tuple[str, bool]]:
        files = Files(asked)
        files.extend(others)
        found: dict[str, tuple[str, bool]] = {}
        for database, declaration in zip(databases, declarations, strict=True):
            sighting = take_survey(files, database, shorten_labels(declaration, database))
            found |= {each.path: naming for file, each in enumerate(asked) if (naming := _find_naming(sighting, file))}
        return found

    found = find_among(())
    if not all(is_exact for _, is_exact in found.values()):
        wanted = set(paths)
        found = find_among(each for each in store.list_files() if each.path not in wanted)
    return {path: label for path, (label, _) in found.items()}


def _find_naming(sighting: Sighting, file: int) -> tuple[str, bool] | None:
    """Return the label of what names a file, and whether a value is known to be exactly its path."""
    evidence = sighting.find_evidence(file)
    if evidence is None:
        return None
    if evidence.column is None:
        return (QUERY, True) if evidence.claim == len(sighting.files.get_raw_path(file)) else None
    return evidence.column.label, sighting.names[evidence.column].example == (sighting.files.get_path(file), file)
