"""Guesses from a table's name whether it is a log or a history. The guess only shapes suggestions, and no verdict.

Where a name could mean both, as `change_log` does, the table is a history. Sessions, queues and outboxes are no logs,
because they have files that are still to be used.
"""

import re
from functools import lru_cache

from garbagetruck.survey.rules.columns import Column

_WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
_HISTORY = re.compile(
    r"draft|revision|version|histor|snapshot|archiv|trash|backup|autosave|audit|undo|change|journal|recycl|restor"
    r"|delet|revert|rollback|\b(?:revs?|hist|aud|edits?|diffs?|old|previous|trail)\b|(?:rev|edit)log"
)
_LOG = re.compile(
    r"\b(?:logs?|logging|caches?|fts|kvstore)\b|(?:log|index) ?entr(?:y|ies)|(?:search|reference) ?(?:index|documents?)"
    r"|(?:access|activity|request|error|event|download|sys)logs?\b|task ?results?|easy thumbnails"
)


def is_history(column: Column) -> bool:
    """Return True if the column may be part of drafts, revisions or a history, from which a row can come back."""
    return bool(_HISTORY.search(_split_into_words(column.table_label)))


def is_log(column: Column) -> bool:
    """Return True if the column's table only records, caches or indexes what is elsewhere, so that it needs no file."""
    return not is_history(column) and bool(_LOG.search(_split_into_words(column.table)))


@lru_cache(maxsize=1_024)
def _split_into_words(name: str) -> str:
    """Return `activity log` for `ActivityLog` and for `activity_log_2026`."""
    return " ".join(_WORD.findall(name)).lower()
