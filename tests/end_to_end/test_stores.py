"""Real nodes that see another store than the recorded one, or none (I16)."""

import asyncio
import re
import shlex
import shutil
import signal
import subprocess
from contextlib import contextmanager

import pytest

import garbagetruck
from garbagetruck.client.errors import StoresDiffer, TargetInUse
from tests.cluster_fixtures.command_line import Line
from tests.cluster_fixtures.local import LocalCluster, steady_cluster
from tests.support.waiting import until

OWN_MOUNTS = ("unshare", "--mount", "--propagation", "private")


@contextmanager
def connected(cluster):
    with garbagetruck.connect_sync(cluster.endpoints, timeout=30.0) as truck:
        yield truck


def leased(truck, root, name, resource=""):
    lease = truck.acquire(resource or name, ttl=300.0, cleanup=f"file:path={name}")
    (root / name).write_text("content")
    return lease


def cleaned(truck, root, name):
    """Have one file cleaned. The handler's stores are recorded by then, or a moment later."""
    truck.release(leased(truck, root, name))
    until(lambda: not (root / name).exists())


def until_recorded(cluster, truck):
    until(lambda: any(each["event"] == "stores_recorded" and "file" in each["handlers"] for each in logged(cluster)))
    assert not truck.cleanups.accept_stores("file")[0].changed


def logged(cluster):
    return [line for node_id in cluster.nodes for line in cluster.log_of(node_id)]


def advised(line, about):
    """The one command that `status` prints, once it warns of this."""
    said = ["", ""]

    def advises():
        said[:] = line("status", exits=None)
        return "go on:" in said[0] and about in said[1]

    until(advises)
    shown, warned = said
    (command,) = re.findall("go on: garbagetruck (.*)", shown)
    assert f"`garbagetruck {command}`" in warned
    return shlex.split(command)


def restart(cluster, node_id, **how):
    cluster.signal(node_id, signal.SIGKILL)
    cluster.serve(node_id, **how)


@contextmanager
def unmounted(cluster, node_id, bare):
    (bare / "lost+found").mkdir(parents=True)
    inside = ("nsenter", "--mount", "--target", str(cluster.nodes[node_id].pid))
    subprocess.run([*inside, "mount", "--bind", bare, cluster.files], check=True)
    yield
    subprocess.run([*inside, "umount", "--lazy", cluster.files], check=True)


@pytest.fixture
def may_mount():
    if subprocess.run([*OWN_MOUNTS, "true"], check=False, capture_output=True).returncode:
        pytest.skip("mounting is not allowed here")


@pytest.mark.long
@pytest.mark.usefixtures("may_mount")
def test_i16_node_without_its_volume_is_named(tmp_path):
    with steady_cluster(tmp_path / "cluster") as cluster, connected(cluster) as truck:
        line, root = Line(cluster), cluster.files
        restart(cluster, "n2", under=OWN_MOUNTS)
        line.healthy()
        line("leader transfer --to n2")
        cleaned(truck, root, "first")
        with unmounted(cluster, "n2", tmp_path / "bare"):
            with garbagetruck.connect_sync(cluster.nodes["n2"].api, timeout=30.0) as at_n2:
                for number in range(30):
                    at_n2.release(leased(at_n2, root, f"due-{number}"))
                at_n2.release(leased(at_n2, root, "kept"), keep_resource=True)
            command = advised(line, "'file' is disabled on n2")
            assert command[:2] == ["leader", "transfer"]
            assert asyncio.run(cluster.metric("n2", "garbagetruck_store_unusable")) == 1
            assert len([*root.glob("due-*")]) == 30
            line("", *command)
            until(lambda: not [*root.glob("due-*")])
            until(lambda: truck.status().cleanup.deleted == 31)
            assert (truck.status().cleanup.already_gone, truck.status().cleanup.breakers) == (0, ())
            assert "disabled on n2" in line("status", exits=1)[1], "a follower is named, too"
        line.healthy()


@pytest.mark.long
@pytest.mark.usefixtures("may_mount")
def test_i16_node_that_never_had_the_volume_cleans_nothing(tmp_path):
    with steady_cluster(tmp_path / "cluster") as cluster, connected(cluster) as truck:
        line, root = Line(cluster), cluster.files
        (tmp_path / "bare/lost+found").mkdir(parents=True)
        cluster.signal("n2", signal.SIGKILL)
        shutil.rmtree(cluster.nodes["n2"].data_dir / "roots")
        cluster.serve("n2", under=(*OWN_MOUNTS, "sh", "-c", f'mount --bind {tmp_path}/bare {root} && exec "$@"', "-"))
        line.healthy()
        line("leader transfer --to n2")
        truck.release(leased(truck, root, "due"))
        command = advised(line, "'file' is disabled on n2")
        with pytest.raises(StoresDiffer, match="n2 sees"):
            truck.cleanups.accept_stores("file")
        assert (root / "due").exists()
        line("", *command)
        until(lambda: truck.status().cleanup.deleted == 1)
        assert not (root / "due").exists()


@pytest.mark.long
def test_i14_moved_folder_keeps_its_keeps_and_owners(tmp_path):
    with LocalCluster(tmp_path / "old", nodes=1) as cluster, connected(cluster) as truck:
        until(lambda: truck.status().keeps.remembered)
        truck.release(leased(truck, cluster.files, "kept"), keep_resource=True)
        earlier = leased(truck, cluster.files, "earlier")
        until_recorded(cluster, truck)
    cluster.folder = cluster.folder.rename(tmp_path / "new")
    with cluster, connected(cluster) as truck:
        line, root = Line(cluster), cluster.files
        command = advised(line, f" to {root}")
        with pytest.raises(TargetInUse):
            leased(truck, root, "earlier", resource="another name")
        truck.release(earlier.id)
        truck.release(leased(truck, root, "kept", resource="retried job"))
        line("cleanup pause -A --reason moving")
        assert (root / "earlier").exists()
        assert re.search("changed +preserved", line("", *command)[0])
        line("cleanup resume -A --yes")
        until(lambda: not truck.status().resources)
        assert [each.name for each in root.glob("[a-z]*")] == ["kept"]
        line.healthy("--strict")
        (found,) = line.json(f"cleanup list --state done --target {root}/earlier")["cleanups"]
        assert found["resource"] == "earlier"
        (tmp_path / "references").write_text("earlier\n")
        scan = f"scan --folder {root} --cleanup file:path={{path}} --references {tmp_path}/references"
        assert line.json(scan, exits=None)["kept"]["count"] == 1
