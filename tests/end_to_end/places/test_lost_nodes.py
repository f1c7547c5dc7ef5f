"""Rows hold their files when the cluster has lost what it knew of them (I19)."""

import shutil
import signal

import pytest

from tests.end_to_end.places.album import open_album
from tests.support.waiting import until

pytestmark = pytest.mark.long


def test_i19_backup_older_than_the_declaration_deletes_no_referenced_file(tmp_path, server):
    """The backup has these files as garbage that is due, and the operator lifts every safeguard of a restore."""
    with open_album(tmp_path, server, undo_window="1s") as album:
        cluster, line, backup = album.site.cluster, album.line, tmp_path / "backup"
        saved, abandoned = album.save(25), album.upload(2)
        line("cleanup pause")
        album.release(saved + abandoned)
        line("snapshot save", str(backup))
        album.site.declare()
        album.site.until_recorded()
        saved += album.save(2)

        cluster.signal("n1", signal.SIGKILL)
        shutil.rmtree(cluster.nodes["n1"].data_dir)
        line("snapshot restore --yes --from", str(backup), "--config", str(cluster.nodes["n1"].config))
        cluster.serve("n1")
        until(lambda: album.truck.status().incarnation == 2)
        line("cleanup resume --all-namespaces --yes")
        line("cleanup resume")
        line("cleanup resume --all-namespaces --end-wait --yes --reason", "nothing was kept")
        album.until_left(saved)
        album.until_untracked(saved)

        album.database.run("DELETE FROM photos WHERE key = ANY ($1)", [saved[0], saved[-1]])
        album.until_left(saved[1:-1])
