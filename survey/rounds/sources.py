"""The *sources* of evidence: the declared columns and queries of a place, by their hashes. This module is pure."""

from collections.abc import Iterable, Sequence

from garbagetruck.base.references import Declaration
from garbagetruck.survey.rounds.record import LEASE, Hashes, Header

QUERY = "query"
"""What stands for a query where a column's label is expected. A label has a dot."""


class Sources:
    def __init__(self, declarations: Sequence[Declaration], hashes: Hashes) -> None:
        self.by_declaration = [
            {label: hashes.of_words(each.handler, label) for label in each.columns}
            | {QUERY: hashes.of_words(each.handler, QUERY, each.query)}
            for each in declarations
        ]
        """For each declaration, the hash of each label."""
        self.labels = {source: label for each in self.by_declaration for label, source in each.items()}

    def list_for_header(self) -> list[list[int]]:
        return [sorted(each.values()) for each in self.by_declaration]

    def select_lasting(self, earlier: Header) -> set[int]:
        """Return the sources whose evidence lasts: their declaration still has each column, and its query."""
        lasting: Iterable[list[int]] = (each for each in earlier.declarations if self.labels.keys() >= set(each))
        return {LEASE}.union(*lasting)
