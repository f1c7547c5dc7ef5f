"""Rows hold their files while the cluster is down, or has lost what it knew of them (I19)."""

import asyncio
import shutil
import signal
import time

import pytest
import tomlkit

from tests.end_to_end.places.album import open_album
from tests.end_to_end.places.site import PREFIX
from tests.support.waiting import until

pytestmark = pytest.mark.long


def kill_all(cluster):
    for node_id in cluster.nodes:
        cluster.signal(node_id, signal.SIGKILL)


def test_i19_rows_change_while_the_cluster_is_down(tmp_path, server):
    with open_album(tmp_path, server, undo_window="1s") as album:
        run = album.database.run
        stays, deleted, replaced, shared, put_back, owned = album.save_untracked(6)
        replacement, confirmed, abandoned, short_lived = leased = album.upload(4)
        run("INSERT INTO photos (key, state) VALUES ($1, 'pending'), ($2, 'pending')", confirmed, abandoned)
        kill_all(album.site.cluster)

        run("INSERT INTO avatars (key) VALUES ($1), ($2)", shared, short_lived)
        run("DELETE FROM photos WHERE key = ANY ($1)", [deleted, shared, put_back])
        run("DELETE FROM avatars WHERE key = $1", short_lived)
        run("UPDATE photos SET key = $1 WHERE key = $2", replacement, replaced)
        run("UPDATE photos SET state = 'saved' WHERE key = $1", confirmed)
        run("INSERT INTO users VALUES (7)")
        run("UPDATE photos SET owner = 7 WHERE key = $1", owned)
        run("DELETE FROM users")
        album.assert_stay([put_back], time.monotonic() + 2)  # its undo window ends meanwhile
        album.insert([put_back])

        album.site.cluster.mend()
        album.release(leased)
        wanted = [stays, shared, put_back, replacement, confirmed]
        album.until_left(wanted)
        album.assert_stay_while_others_go(wanted, folder=PREFIX)
        assert {key for (key,) in run("SELECT key FROM photos UNION SELECT key FROM avatars")} == set(wanted)


def test_i19_leader_without_the_declaration_deletes_nothing_there(tmp_path, server):
    with open_album(tmp_path, server, undo_window="1s") as album:
        cluster = album.site.cluster
        stays, deleted = album.save_untracked(2)
        tracked, abandoned = album.save(3), album.upload(1)
        config = tomlkit.parse(cluster.nodes["n3"].config.read_text())
        del config["cleanup"]["handlers_file"]
        asyncio.run(cluster.drain("n3"))
        cluster.nodes["n3"].config.write_text(tomlkit.dumps(config))
        cluster.serve("n3")
        album.until_warned("n3 lacks that declaration")
        album.truck.transfer_leadership("n3")

        album.database.run("DELETE FROM photos WHERE key = $1", deleted)
        album.release(tracked + abandoned)
        album.until_warned("the leader, n3, lacks that declaration")
        album.until_postponed(tracked + abandoned)
        album.assert_stay_while_others_go([stays, deleted, *tracked, *abandoned], folder="")

        album.truck.transfer_leadership("n1")
        album.until_untracked(tracked)
        album.until_left([stays, *tracked])


def test_i19_backup_older_than_the_declaration_deletes_no_referenced_file(tmp_path, server):
    """The backup has these files as garbage that is due, and the operator lifts every safeguard of a restore."""
    with open_album(tmp_path, server, is_declared=False, undo_window="1s") as album:
        cluster, line, backup = album.site.cluster, album.line, tmp_path / "backup"
        saved, abandoned = album.save(25), album.upload(2)
        line("cleanup pause")
        album.release(saved + abandoned)
        line("snapshot save", str(backup))
        album.site.declare()
        album.site.until_recorded()
        saved += album.save(2)

        kill_all(cluster)
        for node in cluster.nodes.values():
            shutil.rmtree(node.data_dir)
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
