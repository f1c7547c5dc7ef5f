"""Renders the file of handlers that `scan --declare` writes."""

from collections.abc import Sequence

from garbagetruck.survey.databases.interface import Database
from garbagetruck.survey.first_look import FirstLook
from garbagetruck.survey.suggestions.records import Suggestions


def render_handlers(
    look: FirstLook, databases: Sequence[Database], suggestions: Suggestions, place: str, endpoint_url: str = ""
) -> str:
    """Return the text of the file. Raise `SurveyError` if there is nothing to declare."""
    return ""
