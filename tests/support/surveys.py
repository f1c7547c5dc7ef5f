"""Judges files as the rounds of a cluster do, but without a store, an undo window and surprises."""

from garbagetruck.base.references import Declaration
from garbagetruck.survey.rounds.judging import Judging, Seen
from garbagetruck.survey.rounds.orders import Order, Owner, Policy
from garbagetruck.survey.rounds.record import Hashes, Header, Record
from garbagetruck.survey.rounds.sources import Sources
from garbagetruck.survey.surveying import search_database, take_survey

HASHES = Hashes(b"key", "file:/media")


def declare(**options):
    return Declaration(handler="app", name="media", place="/media/", **options)


def collect_evidence(files, database, declaration):
    """Take a survey, and return its record."""
    sources = Sources([declaration], HASHES)
    judging = _judge(files, database, declaration, Record())
    return Record(Header(declarations=sources.list_for_header()), judging.entries.sort())


def list_going(files, database, declaration, record=None):
    """Take a later survey with its search, and return the paths that may go."""
    suspects = _judge(files, database, declaration, record or Record()).list_suspects()
    mentioned = search_database(files, suspects, database, declaration)
    return {files.get_path(file) for file, _ in suspects if file not in mentioned}


def _judge(files, database, declaration, record):
    sources = Sources([declaration], HASHES)
    (by_label,) = sources.by_declaration
    seen = Seen(
        files=files,
        keys=[*map(HASHES.of_path, files.list_raw_paths())],
        listed=len(files),
        copies=0,
        sightings=[take_survey(files, database, declaration)],
        columns={by_label[each.label]: each for each in database.list_columns() if each.label in by_label},
        dropped={},
        linked=(),
        at_ms=1,
    )
    owner = Owner(key=b"key", cluster_id="test", incarnation=1)
    order = Order(target="", declarations=[declaration], policy=Policy.of([declaration]), owner=owner, began_ms=0)
    judging = Judging(order, record, sources, seen, starts_again=False)
    judging.compare_with_rows()
    return judging
