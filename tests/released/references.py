"""Pins the SQL of `garbagetruck handler sql`, which users keep in their migrations.

`python -m tests.released.references` writes it to `next`, for the tables of `tests/support/references.py`.
"""

from pathlib import Path

from garbagetruck.cluster.handlers.sql.references.migration import format_migration, format_removal
from garbagetruck.cluster.handlers.sql.references.options import read_declarations

REFERENCES = {
    "photos": {
        "place": "s3://media/photos/",
        "columns": ["photos.key", "public.avatars.key"],
        "pending": {"photos": "state = 'pending'"},
        "except": ["defaults/"],
    },
    "notes": {"place": "/srv/notes/", "columns": ["notes.Path"], "prefix": ""},
}
MORE_TABLES = 'CREATE TABLE notes ("Path" text)'

if __name__ == "__main__":
    folder = Path(__file__).parent / "next"
    declarations = read_declarations("app", REFERENCES)
    (folder / "references.sql").write_text(format_migration(declarations, "cleaner"))
    (folder / "references_removal.sql").write_text(format_removal(declarations))
