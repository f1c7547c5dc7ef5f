"""A cluster is founded again while its configuration still has the incarnation of an earlier restore."""

import asyncio
import json
import shutil

import pytest
import tomlkit

import garbagetruck
from garbagetruck.cluster.handlers.file.progress import ProgressFile
from tests.cluster_fixtures.command_line import Line
from tests.cluster_fixtures.local import LocalCluster
from tests.support.waiting import until

pytestmark = pytest.mark.long

EXIT_TIMEOUT_S = 60
AS_FIRST = {"GARBAGETRUCK_CLUSTER_INCARNATION": "1"}
"""Gives the folders of releases that founded every cluster as incarnation 1, whatever its file said."""


@pytest.fixture
def cluster(request, tmp_path):
    """A node with a storage. Its configuration is written, but it has no data, and does not run."""
    with LocalCluster(tmp_path / "cluster", nodes=getattr(request, "param", 1), storage=tmp_path / "copies") as cluster:
        cluster.kill_supervisor()
        reset(cluster)
        yield cluster


def stop(cluster):
    for node in cluster.nodes.values():
        if node.alive:
            asyncio.run(cluster.drain(node.id))


def lose_disks(cluster):
    stop(cluster)
    for node in cluster.nodes.values():
        shutil.rmtree(node.data_dir, ignore_errors=True)


def reset(cluster):
    lose_disks(cluster)
    shutil.rmtree(cluster.folder.with_name("copies"), ignore_errors=True)


def configure(cluster, incarnation):
    for node in cluster.nodes.values():
        config = tomlkit.parse(node.config.read_text())
        config["cluster"]["incarnation"] = incarnation
        node.config.write_text(tomlkit.dumps(config))


def bootstrap(cluster, **environ):
    for node_id in cluster.nodes:
        cluster.serve(node_id, "--bootstrap", **environ)
    asyncio.run(cluster.until_all_serve())


def found(cluster, **environ):
    """Found the cluster, take a lease, and stop all nodes once the storage has a snapshot."""
    bootstrap(cluster, **environ)
    with garbagetruck.connect_sync(cluster.endpoints, timeout=30) as truck:
        truck.acquire("report", ttl="1h")
    Line(cluster)("snapshot create")
    stop(cluster)


def assert_restarts(cluster, incarnation, *, warns=False):
    cluster.mend()
    with garbagetruck.connect_sync(cluster.endpoints, timeout=30) as truck:
        assert truck.resources.get("report").lease_count == 1
        status = truck.status()
    assert status.incarnation == incarnation
    assert ("set it to 1 on every node" in str(status.warnings)) == warns
    assert "would not come back" not in str(status.warnings)
    if warns:
        until(lambda: Line(cluster).json("status", exits=None)["healthy"])
    assert not status.cleanup.paused
    stop(cluster)


def refusal_of(cluster, node_id):
    cluster.serve(node_id)
    assert cluster.nodes[node_id].process.wait(EXIT_TIMEOUT_S)
    return cluster.log_of(node_id)[-1]["reason"]


def check(cluster, node_id, *, exits):
    return " ".join(
        " ".join(Line(cluster)(f"config check --config {cluster.nodes[node_id].config}", exits=exits)).split()
    )


def restore(cluster, *more):
    """Restore from the storage into a folder that no node uses, and return the new incarnation."""
    folder, config = cluster.folder, cluster.nodes["n1"].config
    flags = f"--from {folder.with_name('copies')} --config {config} --data-dir {folder.with_name('restored')}"
    return Line(cluster).json(f"snapshot restore {flags} --old-cluster-is-dead --yes", *more)["incarnation"]


def test_i2_it_is_founded_with_the_configured_incarnation(cluster):
    configure(cluster, 2)
    found(cluster)
    assert_restarts(cluster, 2)
    configure(cluster, restore(cluster))
    assert "has incarnation 2, below" in refusal_of(cluster, "n1")


def test_i2_cluster_founded_below_its_configured_incarnation_can_start(cluster):
    configure(cluster, 2)
    found(cluster, **AS_FIRST)
    assert "set it to 1 on every node" in check(cluster, "n1", exits=0)
    assert_restarts(cluster, 1, warns=True)
    assert "set it to 1 on every node" in cluster.nodes["n1"].log.read_text()

    configure(cluster, 2)  # the file is now newer than the founding, as it would be after a restore
    assert "keep it, and set cluster.incarnation to 1" in refusal_of(cluster, "n1")
    assert "keep it, and set cluster.incarnation to 1" in check(cluster, "n1", exits=1)
    configure(cluster, 1)
    assert_restarts(cluster, 1)


def test_i9_folder_from_before_a_restore_is_refused(cluster):
    configure(cluster, 2)
    found(cluster, **AS_FIRST)
    assert restore(cluster) == 3
    configure(cluster, 3)
    stale = cluster.nodes["n1"].data_dir
    shutil.copytree(stale.rename(stale.with_name("image")), stale, copy_function=shutil.copy)  # its files look new
    assert "has incarnation 1, below" in refusal_of(cluster, "n1")


def test_i9_unchanged_file_is_not_enough_to_accept_a_folder(cluster):
    name = ProgressFile("", "", "*").path.name
    for earlier in cluster.folder.rglob(name):
        earlier.unlink()
    configure(cluster, 2)
    found(cluster, **AS_FIRST)

    def assert_refused(why):
        assert "has incarnation 1, below" in refusal_of(cluster, "n1")
        assert why in cluster.log_of("n1")[-2]["warning"]
        assert why in check(cluster, "n1", exits=1)

    (file,) = cluster.folder.rglob(name)
    own = file.read_text()
    file.write_text(json.dumps(json.loads(own) | {"incarnation": 2}))
    assert_refused("was written by incarnation 2")
    file.write_text("damaged")
    assert_refused("cannot be read")
    file.write_text(own)

    copies = cluster.folder.with_name("copies")
    away = copies.rename(copies.with_name("away"))
    assert_refused("the storage")
    away.rename(copies)
    check(cluster, "n1", exits=0)

    assert restore(cluster, "--incarnation", "2") == 2  # the configured number, so that nobody changes the file
    assert_refused("the storage holds incarnation 2")


def test_i10_founding_leaves_the_backups_of_an_earlier_cluster_alone(cluster):
    found(cluster)
    lose_disks(cluster)
    configure(cluster, 2)
    bootstrap(cluster)
    with garbagetruck.connect_sync(cluster.endpoints, timeout=30) as truck:
        until(lambda: truck.status().cleanup.paused)
        stop(cluster)
        cluster.mend()
        assert truck.status().cleanup.paused
    assert "the storage holds incarnation 1" in " ".join(" ".join(Line(cluster)("status", exits=None)).split())
    stop(cluster)
    listed = Line(cluster).json(f"snapshot list --from {cluster.folder.with_name('copies')}")
    assert '"incarnation": 1' in json.dumps(listed)
    assert '"incarnation": 2' not in json.dumps(listed)


@pytest.mark.parametrize("cluster", [3], indirect=True)
def test_node_that_joins_with_the_wrong_number_is_told_what_to_do(cluster):
    bootstrap(cluster)
    asyncio.run(cluster.drain("n3"))
    shutil.rmtree(cluster.nodes["n3"].data_dir)
    configure(cluster, 2)
    cluster.serve("n3", "--join")
    for node_id in "n1", "n3":
        until(lambda node_id=node_id: "correct cluster.incarnation" in cluster.nodes[node_id].log.read_text())


def test_i2_cluster_founded_as_the_first_on_the_backups_of_a_restored_one_can_start(cluster):
    configure(cluster, 2)
    found(cluster)
    lose_disks(cluster)
    bootstrap(cluster, **AS_FIRST)
    with garbagetruck.connect_sync(cluster.endpoints, timeout=30) as truck:
        until(lambda: truck.status().cleanup.paused)
        stop(cluster)
        cluster.mend()
        assert truck.status().cleanup.paused
