"""Guesses from a table's name whether it is a log or a history. The guess only shapes suggestions, and no verdict."""

import re

from garbagetruck.survey.rules.columns import Column

_HISTORY = re.compile(r"draft|revision|version|histor|snapshot|archiv|trash|backup|autosave|audit|undo")
_LOG = re.compile(
    r"(?<![a-z])(?:logs?|sessions?|cache)(?![a-z])|logentry|indexentry|referenceindex|taskresult|easy_thumbnails|kvstore"
)


def is_history(column: Column) -> bool:
    """Return True if the column may be part of drafts, revisions or a history, from which a row can come back."""
    return bool(_HISTORY.search(column.table_label.lower()))


def is_log(column: Column) -> bool:
    """Return True if the column's table only records or caches what happened elsewhere, so that it needs no file."""
    return not is_history(column) and bool(_LOG.search(column.table.lower()))
