"""Partitions by node: which ways each shape closes, and whom that leaves without a majority."""

from garbagetruck.chaos.faults.network import (
    Partition,
    block_inbound,
    block_outbound,
    isolate_node,
    split_off_minority,
    split_with_bridge,
)
from garbagetruck.chaos.processes.node_proxies import (
    ConnectionKind,
    NodeProxies,
    links_between,
    links_between_halves,
    links_of_node,
)
from garbagetruck.chaos.processes.proxy import Direction

THREE = ("n1", "n2", "n3")
FIVE = ("n1", "n2", "n3", "n4", "n5")


def cut_off(partition: Partition, nodes: tuple[str, ...]) -> tuple[str, ...]:
    partition._nodes, partition._links = nodes, partition._shape(nodes)
    return partition.cut_off_nodes


def test_block_covers_every_connection_of_direction() -> None:
    wires = NodeProxies({(node, kind): "127.0.0.1:1" for node in THREE for kind in ConnectionKind})
    wires.block([("n1", "n2")])
    for kind in ConnectionKind:
        assert wires._wires["n1", "n2", kind].conditions[Direction.OUT].blocked
        assert not wires._wires["n1", "n2", kind].conditions[Direction.BACK].blocked
        assert wires._wires["n2", "n1", kind].conditions[Direction.BACK].blocked
        assert not wires._wires["n2", "n1", kind].conditions[Direction.OUT].blocked
        assert not wires._wires["n1", "n3", kind].blocked
    wires.unblock()
    assert not any(wire.blocked for wire in wires._wires.values())


def test_partition_shapes_block_expected_links() -> None:
    assert set(links_of_node("n1", THREE)) == {("n1", "n2"), ("n2", "n1"), ("n1", "n3"), ("n3", "n1")}
    assert set(links_of_node("n1", THREE, outbound=False)) == {("n2", "n1"), ("n3", "n1")}
    assert set(links_between(["n1"], ["n2"])) == {("n1", "n2"), ("n2", "n1")}
    assert set(links_between_halves("n2", THREE)) == {("n1", "n3"), ("n3", "n1")}
    assert ("n3", "n1") not in links_between_halves("n3", FIVE)
    assert ("n1", "n4") in links_between_halves("n3", FIVE)


def test_cut_off_lists_nodes_without_majority() -> None:
    assert cut_off(isolate_node("n2"), THREE) == ("n2",)
    assert cut_off(block_inbound("n2"), THREE) == ("n2",)
    assert cut_off(block_outbound("n2"), THREE) == ("n2",)
    assert cut_off(split_with_bridge("n2"), THREE) == ()
    assert cut_off(split_with_bridge("n3"), FIVE) == ()
    assert cut_off(split_off_minority(["n1", "n5"]), FIVE) == ("n1", "n5")
