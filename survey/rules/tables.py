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
_TECHNICAL_LOG = re.compile(
    r"\b(?:fts|kvstore)\b|(?:search|reference) ?(?:index|documents?)|index ?entr(?:y|ies)|task ?results?"
    r"|(?:\A|admin|access|request|error|download|sys) ?logs?\b|easy thumbnails|(?:page|model)logentry"
)
_LOG = re.compile(r"\b(?:logs?|logging|caches?)\b|log ?entr(?:y|ies)|(?:activity|event)logs?\b")


def is_history(column: Column) -> bool:
    """Return True if the column may be part of drafts, revisions or a history, from which a row can come back."""
    return bool(_HISTORY.search(_split_into_words(column.table_label)))


def is_log(column: Column) -> bool:
    """Return True if the column's table seems only to record, cache or index what is elsewhere."""
    return is_technical_log(column) or (not is_history(column) and bool(_LOG.search(_split_into_words(column.table))))


def is_technical_log(column: Column) -> bool:
    """Return True if the name leaves no doubt. That of `maintenance_log` does, whose rows may have photos."""
    return not is_history(column) and bool(_TECHNICAL_LOG.search(_split_into_words(column.table)))


@lru_cache(maxsize=1_024)
def _split_into_words(name: str) -> str:
    """Return `activity log` for `ActivityLog` and for `activity_log_2026`."""
    return " ".join(_WORD.findall(name)).lower()
