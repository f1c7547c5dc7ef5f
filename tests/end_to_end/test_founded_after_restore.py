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
from tests.cluster_fixtures.releases import code_of
from tests.support.waiting import until

pytestmark = pytest.mark.long

EXIT_TIMEOUT_S = 60


@pytest.fixture
def cluster(tmp_path):
    """Three nodes with a storage. Their configuration is written, but they have no data, and none runs."""
    with LocalCluster(tmp_path / "cluster", storage=tmp_path / "copies") as cluster:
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
        until(lambda: truck.status().feature_level >= 12)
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


@pytest.fixture
def as_0_7(tmp_path):
    (tmp_path / "0.7").mkdir()
    return {"PYTHONPATH": str(code_of("bae022cc", tmp_path / "0.7")), "PYTHONSAFEPATH": "1"}


def test_i2_it_is_founded_with_the_configured_incarnation(cluster):
    configure(cluster, 2)
    found(cluster)
    assert_restarts(cluster, 2)
    configure(cluster, restore(cluster))
    assert "has incarnation 2, below" in refusal_of(cluster, "n2")


def test_i2_cluster_that_0_7_has_founded_can_start(cluster, as_0_7):
    configure(cluster, 2)
    found(cluster, **as_0_7)
    assert "set it to 1 on every node" in check(cluster, "n1", exits=0)
    assert_restarts(cluster, 1, warns=True)
    assert "set it to 1 on every node" in cluster.nodes["n1"].log.read_text()

    configure(cluster, 2)  # the file is now newer than the founding, as it would be after a restore
    assert "keep it, and set cluster.incarnation to 1" in refusal_of(cluster, "n1")
    assert "keep it, and set cluster.incarnation to 1" in check(cluster, "n1", exits=1)
    configure(cluster, 1)
    assert_restarts(cluster, 1)


@pytest.mark.parametrize("configured", [1, 2])
def test_i9_folder_from_before_a_restore_is_refused(cluster, as_0_7, configured):
    configure(cluster, configured)
    found(cluster, **as_0_7)
    assert restore(cluster) == configured + 1
    configure(cluster, configured + 1)
    stale = cluster.nodes["n3"].data_dir
    shutil.copytree(stale.rename(stale.with_name("image")), stale, copy_function=shutil.copy)  # its files look new
    for node_id in cluster.nodes:
        assert "has incarnation 1, below" in refusal_of(cluster, node_id)


def test_i9_restore_from_a_folder_leaves_no_trace_but_the_configuration(cluster):
    """The storage and the roots still name the old folders' cluster, so they are no reason to accept those."""
    found(cluster)
    first = cluster.nodes["n1"]
    source = first.data_dir.rename(first.data_dir.with_name("old"))
    Line(cluster)(f"snapshot restore --from {source} --config {first.config} --yes")
    configure(cluster, 2)
    assert "has incarnation 1, below" in refusal_of(cluster, "n2")


def test_i9_unchanged_file_is_not_enough_to_accept_a_folder(cluster, as_0_7):
    name = ProgressFile("", "", "*").path.name
    for earlier in cluster.folder.rglob(name):
        earlier.unlink()
    configure(cluster, 2)
    found(cluster, **as_0_7)

    def assert_refused(why):
        assert "has incarnation 1, below" in refusal_of(cluster, "n2")
        assert why in cluster.log_of("n2")[-2]["warning"]
        assert why in check(cluster, "n2", exits=1)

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
    check(cluster, "n2", exits=0)

    assert restore(cluster, "--incarnation", "2") == 2  # 0.7 chose this number by itself
    assert_refused("the storage holds incarnation 2")


@pytest.mark.parametrize("version", ["today", "0.7"])
def test_i10_founding_leaves_the_backups_of_an_earlier_cluster_alone(cluster, as_0_7, version):
    found(cluster)
    lose_disks(cluster)
    configure(cluster, 2)
    bootstrap(cluster, **(as_0_7 if version == "0.7" else {}))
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


def test_node_that_joins_with_the_wrong_number_is_told_what_to_do(cluster):
    found(cluster)
    cluster.mend()
    asyncio.run(cluster.drain("n3"))
    shutil.rmtree(cluster.nodes["n3"].data_dir)
    configure(cluster, 2)
    cluster.serve("n3", "--join")
    for node_id in "n1", "n3":
        until(lambda node_id=node_id: "correct cluster.incarnation" in cluster.nodes[node_id].log.read_text())


def test_i2_cluster_that_0_7_has_founded_on_the_backups_of_a_restored_one_can_start(cluster, as_0_7):
    configure(cluster, 2)
    found(cluster)
    lose_disks(cluster)
    bootstrap(cluster, **as_0_7)
    with garbagetruck.connect_sync(cluster.endpoints, timeout=30) as truck:
        until(lambda: truck.status().cleanup.paused)
        stop(cluster)
        cluster.mend()
        assert truck.status().cleanup.paused
