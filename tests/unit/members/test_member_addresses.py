"""What a node's settings say of a member that shall be added."""

from dataclasses import replace
from pathlib import Path

import pytest
from msgspec.structs import replace as with_

from garbagetruck.cluster.config.loading import load_settings
from garbagetruck.cluster.config.settings import NodeSettings
from garbagetruck.cluster.local.layout import UpOptions, plan_cluster, write_node_configs
from garbagetruck.cluster.members.membership import SettingsMemberCheck
from tests.support.machine_driver import member


@pytest.fixture
def settings(tmp_path: Path) -> NodeSettings:
    options = UpOptions(data_dir=tmp_path, nodes=1)
    cluster = plan_cluster(options, new_cluster_id="tests")
    write_node_configs(cluster, options)
    return load_settings(cluster.nodes[0].config, {}).settings


@pytest.mark.parametrize("part", ["raft", "peer"])
def test_remote_peer_address_is_refused_without_tls(settings: NodeSettings, part: str) -> None:
    exposed = with_(member(4), **{part: "10.0.0.4:7304"})
    problem = SettingsMemberCheck(settings).problem(exposed)
    assert problem is not None
    assert problem[0] == part
    assert "without TLS" in problem[1]
    trusted = replace(settings, raft=replace(settings.raft, insecure_plaintext=True))
    certified = replace(settings, raft=replace(settings.raft, tls_certificate=Path("n1.pem")))
    assert SettingsMemberCheck(trusted).problem(exposed) is None
    assert SettingsMemberCheck(certified).problem(exposed) is None


def test_client_addresses_may_be_remote(settings: NodeSettings) -> None:
    assert SettingsMemberCheck(settings).problem(with_(member(4), api="10.0.0.4:7104", http="host-4:7204")) is None


@pytest.mark.parametrize("part", ["api", "http", "raft", "peer"])
@pytest.mark.parametrize("address", ["[1:2]:3", "10.0.0..4:7301", f"{'x' * 64}.example:7301", "node-:7301"])
def test_malformed_address_is_refused(settings: NodeSettings, part: str, address: str) -> None:
    problem = SettingsMemberCheck(settings).problem(with_(member(4), **{part: address}))
    assert problem is not None
    assert problem[0] == part
    assert "write host:port" in problem[1]
