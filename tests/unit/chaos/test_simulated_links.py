"""The simulated connections between nodes obey the network's faults."""

from garbagetruck.base.units import NS_PER_MS
from garbagetruck.chaos.simulator.network import Network
from garbagetruck.chaos.simulator.raft.tcp import SimulatedTcp
from garbagetruck.chaos.simulator.world import World


def test_slow_link_delays_one_direction():
    world = World(1)
    network = Network(world)
    wires = SimulatedTcp(world, network)
    one, other = wires.create_network_interface("n1"), wires.create_network_interface("n2")
    network.conditions.late_ms["n1", "n2"] = 150
    assert wires.delay_ns(other, one) < 150 * NS_PER_MS <= wires.delay_ns(one, other)
