"""What operators' commands say of the files in a place: a real node, PostgreSQL, and a folder or MinIO."""

import asyncio
import json
import subprocess
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from garbagetruck.cluster.handlers.sql.references.tables import DROPPED
from tests.cluster_fixtures.command_line import GARBAGETRUCK
from tests.cluster_fixtures.lone import Lone
from tests.end_to_end.places.stores import bucket_store, folder_store
from tests.integration.cleanup.manual import ROOT, blocks
from tests.support.aws import use_test_account
from tests.support.references import OWNER, PHOTOS, create_database, postgres_server
from tests.support.waiting import until

*_, LIFT_TOMBSTONE = blocks(ROOT / "docs/operations/undo.md", "sql")
ODD = "100% #1 (ü).jpg"


@pytest.fixture(params=["folder", pytest.param("bucket", marks=pytest.mark.long)])
def world(request, tmp_path, monkeypatch):
    use_test_account(monkeypatch, tmp_path)
    with ExitStack() as stack:
        store = folder_store(tmp_path / "root") if request.param == "folder" else bucket_store(stack, tmp_path)
        photos = PHOTOS | {"place": f"{store.top}photos/", "prefix": "photos/", "except": ["photos/defaults/"]}
        database = asyncio.run(create_database(stack.enter_context(postgres_server()), {"photos": photos}))
        node = Lone(tmp_path / "node", store.handlers + database.handler_toml(tmp_path))
        stack.enter_context(node.running("--bootstrap"))
        yield SimpleNamespace(store=store, database=database, line=node.line, endpoints=str(node.plan.api))


def plant(world):
    for name in ODD, "42.jpg", "defaults/1", "pending", "stray", "leased":
        world.store.write(f"photos/{name}")
    run = world.database.run
    run("INSERT INTO photos (key) VALUES ($1), ('photos/42.jpg'), ('photos/leased')", f"photos/{ODD}")
    run("INSERT INTO photos (key, state) VALUES ('photos/pending', 'pending')")
    run("DELETE FROM photos WHERE key = 'photos/42.jpg'")
    until(lambda: explain(world, "42.jpg", exits=None).endswith("and then it is cleaned\n"))


def explain(world, name, exits=0):
    said = world.line("resource explain", f"{world.store.top}photos/{name}", exits=exits)[0]
    print(said)
    return said


def scan(world, *flags, exits=0):
    argv = [*GARBAGETRUCK, "scan", *world.store.scanning, "--endpoints", world.endpoints, "--older-than", "0s", *flags]
    ran = subprocess.run([*argv, "-o", "json"], capture_output=True, text=True, check=False)
    print(ran.stderr)
    assert ran.returncode == exits, ran.stderr
    return ran


def list_unexplained(ran):
    return sorted(json.loads(ran.stdout)["unexplained"]["samples"])


def test_commands_follow_a_file_from_its_row_to_its_end(world, tmp_path):
    plant(world)
    line = world.line
    assert "a row refers to it in photos.key" in explain(world, ODD)
    assert "its undo window lasts for 6d" in explain(world, "42.jpg")
    assert "`except`" in explain(world, "defaults/1")
    assert "only a pending row" in explain(world, "pending")
    assert "so nobody will delete it" in explain(world, "stray")
    assert "there is no such file" in explain(world, "typo")
    assert list_unexplained(scan(world, "--import-file", tmp_path / "found")) == ["photos/pending", "photos/stray"]

    lease = line.name("lease acquire leased --ttl 1h --grace 1h", "--cleanup", f"{world.store.cleanup}photos/leased")
    line("lease release", lease)
    assert "but it is not deleted" in line("cleanup now leased --reason x --yes")[1]
    until(lambda: "rows decide" in line("resource explain leased")[0].splitlines()[0])
    assert "a row refers" in explain(world, "leased")

    assert line.json("cleanup preview --within 6d")["places"][0]["files"] == 0
    assert line.json("cleanup preview --within 7d")["places"][0]["examples"] == [f"{world.store.top}photos/42.jpg"]
    line("namespace set default --grace-min 1h")
    world.database.run(f"UPDATE {DROPPED} SET dropped_at = dropped_at - interval '7 days'", role=OWNER)
    until(lambda: "an orphan for" in explain(world, "42.jpg"))
    assert "because its row was deleted" in explain(world, "42.jpg")
    line("cleanup now --reason x --yes", f"{world.store.top}photos/42.jpg")
    until(lambda: "a tombstone keeps" in explain(world, "42.jpg"))
    until(lambda: not line.json("resource list")["resources"])

    world.store.write("photos/42.jpg")
    assert "the file exists" in explain(world, "42.jpg")
    world.database.run(LIFT_TOMBSTONE, role=OWNER)
    world.database.run("INSERT INTO photos (key) VALUES ('photos/42.jpg')")
    assert "the file exists again, and a row refers" in explain(world, "42.jpg")

    world.database.server.stop()
    assert "the database cannot be asked" in explain(world, ODD)
    assert "the database cannot say which" in scan(world, "--timeout", "1s", exits=3).stderr
