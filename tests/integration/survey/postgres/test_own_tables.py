"""A cluster's storage mentions every file, so a survey leaves it out, but no table of the application with it."""

import re
from pathlib import Path

import pytest

import garbagetruck.storage

SCRIPTS = sorted(Path(garbagetruck.storage.__file__).parent.rglob("*.sql"))


@pytest.mark.parametrize("schema", ["garbagetruck", "public"])
def test_storage_is_left_out_and_needs_no_grant(rig, schema):
    rig.run(
        f"CREATE SCHEMA IF NOT EXISTS {schema}; SET search_path = {schema}; CREATE TABLE schema_migrations (name text)"
    )
    creating = [text for each in SCRIPTS if re.search("(?m)^CREATE TABLE", text := each.read_text())]
    assert creating
    for text in creating:
        rig.run(text)
    rig.run("CREATE TABLE places (photo text); CREATE SCHEMA shop; CREATE TABLE shop.history (photo text)")
    labels = {each.label.removeprefix(f"{schema}.") for each in rig.open().list_columns()}
    assert labels == {"places.photo", "shop.history.photo", "(schema).definitions"}
