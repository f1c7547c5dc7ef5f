"""A cluster is founded again while its configuration still has the incarnation of an earlier restore."""

import asyncio
import shutil

import pytest
import tomlkit

import garbagetruck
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


def reset(cluster):
    stop(cluster)
    for folder in (cluster.folder.with_name("copies"), *(each.data_dir for each in cluster.nodes.values())):
        shutil.rmtree(folder, ignore_errors=True)


def configure(cluster, incarnation):
    for node in cluster.nodes.values():
        config = tomlkit.parse(node.config.read_text())
        config["cluster"]["incarnation"] = incarnation
        node.config.write_text(tomlkit.dumps(config))


def found(cluster, **environ):
    """Found the cluster, take a lease, and stop all nodes once the storage has a snapshot."""
    for node_id in cluster.nodes:
        cluster.serve(node_id, "--bootstrap", **environ)
    asyncio.run(cluster.until_all_serve())
    with garbagetruck.connect_sync(cluster.endpoints, timeout=30) as truck:
        truck.acquire("report", ttl="1h")
        until(lambda: truck.status().feature_level >= 12)
    Line(cluster)("snapshot create")
    stop(cluster)


def assert_restarts(cluster, incarnation):
    cluster.mend()
    with garbagetruck.connect_sync(cluster.endpoints, timeout=30) as truck:
        assert truck.resources.get("report").lease_count == 1
        status = truck.status()
    assert status.incarnation == incarnation
    assert "cluster.incarnation" not in str(status.warnings)
    assert not status.cleanup.paused
    stop(cluster)


def refusal_of(cluster, node_id):
    cluster.serve(node_id)
    assert cluster.nodes[node_id].process.wait(EXIT_TIMEOUT_S)
    return cluster.log_of(node_id)[-1]["reason"]


def restore(cluster):
    """Restore from the storage into a folder that no node uses, and return the new incarnation."""
    folder, config = cluster.folder, cluster.nodes["n1"].config
    flags = f"--from {folder.with_name('copies')} --config {config} --data-dir {folder.with_name('restored')}"
    return Line(cluster).json(f"snapshot restore {flags} --old-cluster-is-dead --yes")["incarnation"]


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
    assert_restarts(cluster, 1)
    assert "set it to 1 on every node" in cluster.nodes["n1"].log.read_text()

    configure(cluster, 2)  # the file is now newer than the founding, as it would be after a restore
    assert "keep it, and set cluster.incarnation to 1" in refusal_of(cluster, "n1")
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
