"""The settings `node.raft_routes` and `node.peer_routes`, which override members' addresses for one node."""

from pathlib import Path

import pytest

from garbagetruck.cluster.config.values import ROUTES_MAX
from garbagetruck.cluster.members.address_book import MemberAddresses
from garbagetruck.cluster.members.directory import list_members_to_dial
from garbagetruck.cluster.raft.settings import RaftMember
from tests.support.configuration import MINIMAL, load, problems


def test_routes_are_parsed_per_member(tmp_path: Path) -> None:
    routes = '["n2=127.0.0.1:9002", "n3=localhost:9003"]'
    node = load(tmp_path, MINIMAL + f"raft_routes = {routes}\n").settings.node
    assert {member: str(address) for member, address in node.raft_routes.items()} == {
        "n2": "127.0.0.1:9002",
        "n3": "localhost:9003",
    }
    assert node.peer_routes == {}


@pytest.mark.parametrize(
    ("written", "told"),
    [
        ("7", "is not a list"),
        ('"no JSON"', "is not JSON"),
        ('["n2"]', "is not a route"),
        ("[2]", "is not a route"),
        ('["n2=nowhere"]', "nowhere"),
        ('["=127.0.0.1:9002"]', ""),
        ('["n2=127.0.0.1:9002", "n2=127.0.0.1:9003"]', "two routes to n2"),
        (str([f"n{number}=127.0.0.1:{9_000 + number}" for number in range(ROUTES_MAX + 1)]), "too many"),
        ('["n2=192.0.2.7:7301"]', "is not on this machine"),
    ],
)
def test_malformed_route_is_refused_by_key(tmp_path: Path, written: str, told: str) -> None:
    assert told in problems(tmp_path, MINIMAL + f"peer_routes = {written}\n")["node.peer_routes"]


def test_route_overrides_address_but_adds_no_member() -> None:
    places = [MemberAddresses(each, "a:1", "h:1", f"127.0.0.1:730{each[1]}", "") for each in ("n1", "n2", "n3")]
    own = RaftMember("n1", "127.0.0.1:7301")
    routes = {"n2": "127.0.0.1:9002", "n9": "127.0.0.1:9009"}
    found = list_members_to_dial(own, places, lambda place: place.raft, routes, {"n2": "disk-2"})
    assert [(each.node_id, each.address) for each in found] == [
        ("n1", "127.0.0.1:7301"),
        ("n2", "127.0.0.1:9002"),
        ("n3", "127.0.0.1:7303"),
    ]
    assert [each.disk_id for each in found] == ["", "disk-2", ""]
