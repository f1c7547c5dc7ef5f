"""A place on one real node after a restore (I19)."""

import asyncio
import shutil

import pytest

from tests.cluster_fixtures.lone import Lone
from tests.support.references import PHOTOS, create_database
from tests.support.waiting import until

pytestmark = pytest.mark.long


def plan_node(folder, server):
    place = folder / "root" / "photos"
    place.mkdir(parents=True)
    photos = PHOTOS | {"place": str(place), "prefix": "photos/"}
    database = asyncio.run(create_database(server, {"photos": photos}))
    return Lone(folder / "node", database.handler_toml(folder)), database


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
