"""What can be set, and what is said about what cannot."""

from pathlib import Path
from typing import Any

import pytest

from garbagetruck.cluster.raft.settings import Identity, RaftMember, RaftSettings, check_members
from garbagetruck.cluster.raft.tls import TlsFiles

SETTINGS = RaftSettings()


def test_the_defaults_are_valid() -> None:
    settings = RaftSettings()
    assert settings.tick_ms < settings.heartbeat_ms
    assert settings.lost_leader_jitter_ms < settings.election_timeout_ms_min


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"heartbeat_ms": 0}, "raft heartbeat_ms is 0, and must be at least 10"),
        (
            {"heartbeat_ms": 200},
            r"raft election_timeout_ms_min is 500, and must be at least 800: that is 4 x heartbeat_ms",
        ),
        ({"election_timeout_ms_max": 600}, "raft election_timeout_ms_max is 600, and must be at least 750"),
        ({"leader_fallback_ms": 299}, "raft leader_fallback_ms is 299, and must be at least 300"),
        ({"leader_fallback_ms": 1001}, "raft leader_fallback_ms is 1001, and must be at most 1000"),
        ({"connection_timeout_ms": 999}, "raft connection_timeout_ms is 999, and must be at least 1000"),
        ({"connection_retry_ms": 1}, "raft connection_retry_ms is 1, and must be at least 10"),
        ({"connection_retry_ms_max": 99}, "raft connection_retry_ms_max is 99, and must be at least 100"),
        ({"strangers_max": 1}, "raft strangers_max is 1, and must be at least 4"),
        ({"proposal_bytes_max": 10}, "raft proposal_bytes_max is 10, and must be at least 1024"),
        ({"proposal_bytes_max": 2**21}, "raft proposal_bytes_max is 2097152, and must be at most 1048576"),
        ({"proposals_waiting_max": 1}, "raft proposals_waiting_max is 1, and must be at least 2"),
        ({"outgoing_bytes_max": 1}, "raft outgoing_bytes_max is 1, and must be at least 16777216"),
    ],
)
def test_bounds_error_names_setting_value_and_limit(fields: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        RaftSettings(**fields)


@pytest.mark.parametrize("address", ["127.0.0.1:7301", "localhost:7301", "[::1]:7301", "127.1.2.3:1"])
def test_a_loopback_address_is_taken(address: str) -> None:
    assert RaftMember("n1", address).port in {7301, 1}


def test_localhost_is_not_resolved() -> None:
    assert RaftMember("n1", "localhost:7301").host == "127.0.0.1"
    assert RaftMember("n1", "[::1]:7301").host == "::1"


@pytest.mark.parametrize("address", ["10.0.0.7:7301", "0.0.0.0:7301", "[::]:7301", "192.168.1.1:7301", "n1.example:1"])
def test_remote_address_needs_tls_or_plaintext_flag(address: str) -> None:
    identity, members = Identity("c", "n2", "d"), [RaftMember("n1", "127.0.0.1:7301"), RaftMember("n2", address)]
    with pytest.raises(
        ValueError, match=r"raft address of n2: .* is not on the loopback interface.*`garbagetruck tls init`"
    ):
        check_members(identity, members, RaftSettings())
    check_members(identity, members, RaftSettings(insecure_plaintext=True))
    files = TlsFiles(Path("a"), Path("b"), Path("c"))
    check_members(identity, members, RaftSettings(tls=files))
    with pytest.raises(ValueError, match="insecure_plaintext is set, and so is tls"):
        RaftSettings(tls=files, insecure_plaintext=True)


def test_remote_peer_address_does_not_block_start() -> None:
    """One member's record would otherwise stop every node at its next start."""
    check_members(
        Identity("c", "n1", "d"), [RaftMember("n1", "127.0.0.1:7301"), RaftMember("n2", "10.0.0.7:7301")], SETTINGS
    )


@pytest.mark.parametrize("address", ["", "7301", "127.0.0.1", "127.0.0.1:", "127.0.0.1:x", ":7301", "127.0.0.1:-1"])
def test_malformed_address_is_refused(address: str) -> None:
    with pytest.raises(ValueError, match=r"is not HOST:PORT"):
        RaftMember("n1", address)


@pytest.mark.parametrize("host", ["10.0.0..4", f"{'x' * 64}.example", "."])
def test_invalid_host_name_is_refused(host: str) -> None:
    """Its look-up raises no OSError, so a node that dialled it would exit, and again at each start."""
    with pytest.raises(ValueError, match="is not a valid host name"):
        RaftMember("n1", f"{host}:7301")


@pytest.mark.parametrize("port", [0, 65_536])
def test_a_port_out_of_range_is_refused(port: int) -> None:
    with pytest.raises(ValueError, match="is not between 1 and 65535"):
        RaftMember("n1", f"127.0.0.1:{port}")


def test_invalid_member_list_is_refused() -> None:
    identity = Identity("c", "n1", "d")
    one, two = RaftMember("n1", "127.0.0.1:7301"), RaftMember("n2", "127.0.0.1:7302")
    check_members(identity, [one, two], SETTINGS)
    with pytest.raises(ValueError, match="name a node twice"):
        check_members(identity, [one, two, RaftMember("n2", "127.0.0.1:7303")], SETTINGS)
    with pytest.raises(ValueError, match="share an address"):
        check_members(identity, [one, RaftMember("n2", "localhost:7301")], SETTINGS)
    with pytest.raises(ValueError, match="do not include this node"):
        check_members(identity, [two], SETTINGS)
    with pytest.raises(ValueError, match="node id of a Raft member is empty"):
        RaftMember("", "127.0.0.1:7301")
