"""A place on one real node: after a restore, and beside a statement with `keep_if` (I19)."""

import asyncio
import shutil

import pytest

from tests.cluster_fixtures.lone import Lone
from tests.support.references import PHOTOS, create_database
from tests.support.waiting import until

pytestmark = pytest.mark.long

STATEMENT = """
[handlers.app.statements.upload]
parameters = { id = "integer" }
target = "photos/:id"
keep_if = "SELECT 'it is ' || state FROM photos WHERE id = :id AND state IS DISTINCT FROM 'pending'"
observe = "SELECT 0::bigint FROM photos WHERE id = :id"
steps = [{ sql = "DELETE FROM photos WHERE id = :id AND 0 < CAST(:fencing_token AS bigint)" }]
"""


def plan_node(folder, server, more_handlers="", **options):
    place = folder / "root" / "photos"
    place.mkdir(parents=True)
    photos = PHOTOS | {"place": str(place), "prefix": "photos/"} | options
    database = asyncio.run(create_database(server, {"photos": photos}))
    return Lone(folder / "node", database.handler_toml(folder) + more_handlers), database


def test_scan_after_a_restore_keeps_no_file_that_a_row_holds(tmp_path, server):
    node, database = plan_node(tmp_path, server)
    (tmp_path / "used").write_text("photos/held\nphotos/only-listed\n")
    database.run("INSERT INTO photos (key) VALUES ('photos/held')")
    with node.running("--bootstrap"):
        until(lambda: "healthy" in node.line("status", exits=None)[0])
        node.lease("photos/held")
        node.lease("photos/only-listed")
        node.line(f"snapshot save {tmp_path}/backup")
    shutil.rmtree(node.plan.data_dir)
    node.restore(tmp_path / "backup")
    with node.running():
        report = node.line.json(
            f"scan --folder {node.root} --cleanup shared:path={{path}} --references {tmp_path}/used"
        )
        assert "but not the files that rows hold" in node.line("status", exits=None)[0]
    assert [each["resource"] for each in report["on_trial"]] == ["photos/only-listed"]
    assert "photos/held" not in " ".join(report["keep_commands"])


def test_draft_that_its_own_statement_deletes_goes_after_the_undo_window(tmp_path, server):
    node, database = plan_node(tmp_path, server, STATEMENT, undo_window="4s")
    file = node.root / "photos/draft"
    file.touch()
    database.run("INSERT INTO photos (id, key, state) VALUES (7, 'photos/draft', 'pending')")
    with node.running("--bootstrap"):
        until(lambda: "healthy" in node.line("status", exits=None)[0])
        node.line("lease acquire draft --ttl 1s --cleanup app:id=7 --cleanup shared:path=photos/draft")
        until(lambda: not database.run("SELECT FROM photos"))
        assert file.exists()
        until(lambda: not file.exists())
        until(lambda: not node.line.json("resource list")["resources"])
        until(lambda: not node.line.json("handler list")["handlers"][0]["places"][0]["entries"])
