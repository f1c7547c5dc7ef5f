"""`config check` warns if `keep_if` lets drafts go that a declaration lets hold their files."""

import pytest

from garbagetruck.cluster.handlers.sql.warnings import find_statement_warnings


@pytest.mark.parametrize(
    ("table", "pending", "warns"),
    [
        ("photos", {}, True),
        ('public."photos"', {}, True),
        ("photos", {"photos": "state = 'pending'"}, False),
        ("photos_old", {}, False),
    ],
)
def test_drafts_of_keep_if_must_be_pending(table, pending, warns):
    statement = {
        "parameters": {"id": "integer"},
        "target": "photos/:id",
        "keep_if": "SELECT 1 FROM photos WHERE id = :id AND state IS DISTINCT FROM 'pending'",
        "steps": [{"sql": f"DELETE FROM {table} WHERE id = :id AND token < :fencing_token"}],
    }
    photos = {"place": "/media/photos/", "columns": ["photos.key"]} | ({"pending": pending} if pending else {})
    options = {"dsn": "", "statements": {"upload": statement}, "references": {"photos": photos}}
    assert any("give `pending`" in each for each in find_statement_warnings("app", options)) == warns
