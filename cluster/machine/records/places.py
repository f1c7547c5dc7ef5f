"""FORMAT: the records of the places whose files are held by the rows of a database, and of their surveys."""

from garbagetruck.cluster.machine.records.record import Record


class RecordedPlace(Record, frozen=True):
    """A folder, or a prefix in a bucket, whose files are held by the rows of a database: see `references/places.py`.

    Added in feature level 13.
    """

    FIELDS_ALWAYS = 6

    target: str
    handler: str
    """The `sql` handler that declares the place."""
    name: str
    """The name of the declaration in that handler."""
    location: str
    """The place as people write it."""
    tables: str = ""
    """The identity of the database's tables that a leader of level 13 last noted. Only replays use it."""
    rebuilt_ms: int = 0
    """When such a leader last found that the tables had been created again, or 0. Only replays use it."""
    others: tuple[tuple[str, str], ...] = ()
    """The handler and the name of each further declaration of the place. Added in feature level 14."""

    @property
    def declarations(self) -> tuple[tuple[str, str], ...]:
        return (self.handler, self.name), *self.others


class SurveyKey(Record, frozen=True):
    """The secret under which surveys hash what they remember. It is a single row. Added in feature level 14."""

    id: int
    key: str


class SurveyedPlace(Record, frozen=True):
    """What the cluster knows of the surveys of a place: see `references/surveys.py`. Added in feature level 14."""

    FIELDS_ALWAYS = 7

    target: str
    serial: str = ""
    """The serial of the record that the last complete survey has left in the place."""
    summary: str = ""
    """What that survey has found, as `base.references.Summary`. The machine does not read it."""
    approved_ms: int = -1
    """The end of the latest survey whose findings an operator has approved."""
    missing_approved: int = 0
    """How many values named no file at that survey, or else at the first one."""
    rival: str = ""
    """Another cluster that has marked the place. Nothing is changed there until an operator overrules it."""
    overruled: str = ""
    """The rival whose mark the next survey may replace."""
