"""Chooses the tables that may be ignored, and writes their patterns."""

import glob
import re
from collections import defaultdict
from collections.abc import Collection, Sequence

from garbagetruck.survey.rules.columns import Column
from garbagetruck.survey.rules.tables import is_log

_EARLIER_STATE = re.compile(
    r"draft|snapshot|diff|(?:\A|_)(?:old|prev|previous|before|changes|changeset)(?:_|\Z)|\Aold|serialized",
    re.IGNORECASE,
)
"""Matches the name of a column in which a log keeps what a row was, so that the log is a history after all."""


def list_ignorable_columns(columns: Sequence[Column], declared: Collection[Column]) -> set[Column]:
    """Return the columns of the tables that only log, cache or index. `columns` are all those of one database."""
    tables = defaultdict(list)
    for column in columns:
        tables[column.table_label].append(column)
    labels = {column.label for column in columns}
    return {
        column
        for label, own in tables.items()
        # `a.b` is the table b of the schema a, but also the column b of a table a.
        if is_log(own[0]) and label not in labels
        if not any(each in declared or _EARLIER_STATE.search(each.name) for each in own)
        for column in own
    }


def write_pattern(column: Column) -> str:
    """Return the pattern of `ignore` that covers this column's table, and no other."""
    return glob.escape(column.table_label)
