"""Lays out what the cluster says of a place whose files rows hold. `base/place_wording.py` has the words."""

from collections.abc import Iterator

from garbagetruck.base import place_wording
from garbagetruck.client import HandlerPlace

TITLE_WIDTH = len("never named:")


def format_place(place: HandlerPlace) -> Iterator[str]:
    """Yield a heading, and a line for each kind of file. The lines are not printable yet."""
    problem = place_wording.name_problem(place)
    mark = f" ({problem})" if problem else ""
    yield f"place {place.location}{mark}: {place_wording.describe_survey(place, place.survey)}"
    for title, text in place_wording.list_findings(place, place.survey):
        yield f"  {title + ':':<{TITLE_WIDTH}} {text}"
