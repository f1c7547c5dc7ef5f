"""Recognizes GarbageTruck's own tables in an application's database. They mention files, but need none.

A group counts only if its schema has all of it, because the application may have a table with one of these names.
"""

from collections import defaultdict
from collections.abc import Iterable

_GROUPS = (
    frozenset(
        {
            "schema_migrations",
            "clusters",
            "incarnations",
            "snapshots",
            "snapshot_chunks",
            "archive_spans",
            "archive_entries",
        }
    ),
    frozenset({"history_migrations", "history_extents", "history_gaps", "history"}),
)
"""The tables of a cluster's storage, and of its history, which may be in any schema."""
_OF_TRIGGERS = frozenset({"places", "grants", "dropped", "tombstones", "excesses", "held"})
"""What version 0.8 has installed in the schema `garbagetruck`."""


def select_own_tables(tables: Iterable[tuple[str, str]]) -> set[tuple[str, str]]:
    """Take and return pairs of a schema and a table."""
    by_schema = defaultdict[str, set[str]](set)
    for schema, name in tables:
        by_schema[schema].add(name)
    own: set[tuple[str, str]] = set()
    for schema, names in by_schema.items():
        groups = (*_GROUPS, _OF_TRIGGERS) if schema == "garbagetruck" else _GROUPS
        own.update((schema, name) for group in groups if group <= names for name in group)
    return own
