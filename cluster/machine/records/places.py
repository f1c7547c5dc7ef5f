"""FORMAT: the record of a place whose files are held by the rows of a database."""

from garbagetruck.cluster.machine.records.record import Record


class RecordedPlace(Record, frozen=True):
    """A folder, or a prefix in a bucket, whose files are held by the rows of a database: see `references/places.py`.

    Added in feature level 13.
    """

    target: str
    handler: str
    """The `sql` handler that declares the place."""
    name: str
    """The name of the declaration in that handler."""
    location: str
    """The place as people write it."""
    tables: str = ""
    """The identity of the database's tables that the leader last noted. Empty if it has noted none."""
    rebuilt_ms: int = 0
    """When the leader last found that the tables had been created again. 0 if it never did, or if they are trusted."""
