"""Makes the suggestions for a place."""

from array import array
from collections.abc import Sequence

from garbagetruck.survey.databases.interface import Database
from garbagetruck.survey.first_look import FirstLook
from garbagetruck.survey.suggestions.records import NO_FILE, Suggestions


def suggest(look: FirstLook, databases: Sequence[Database], young_after_s: float) -> Suggestions:
    """Return the suggestions. Raise `SurveyError`."""
    return Suggestions(queries={}, ignores={}, unnamed=None, originals=array("i", [NO_FILE]) * len(look.files))
