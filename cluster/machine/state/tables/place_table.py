"""The table of places."""

from garbagetruck.cluster.machine.records import RecordedPlace
from garbagetruck.cluster.machine.state.indexes import parent_paths
from garbagetruck.cluster.machine.state.tables.base import DigestSum
from garbagetruck.cluster.machine.state.tables.plain_tables import Table


class PlaceTable(Table[str, RecordedPlace]):
    """The places whose files are held by rows, by target."""

    def __init__(self, digest: DigestSum, number: int) -> None:
        super().__init__(digest, number, RecordedPlace, lambda each: each.target)

    def find_around(self, target: str) -> RecordedPlace | None:
        """Return the nearest place that contains `target`. A place does not contain itself."""
        if not self.rows:
            return None
        return next((self.rows[each] for each in parent_paths(target) if each in self.rows), None)

    def find_within(self, target: str) -> RecordedPlace | None:
        """Return a place that is `target`, or lies within it."""
        folder = f"{target}/"
        return next((each for each in self.rows.values() if f"{each.target}/".startswith(folder)), None)
