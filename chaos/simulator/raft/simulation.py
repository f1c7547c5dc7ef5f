"""Runs one seed of the Raft simulator: proposes entries under faults, heals the faults, and checks the result."""

from collections.abc import Sequence
from functools import partial

from garbagetruck.base.units import NS_PER_MS, NS_PER_S
from garbagetruck.chaos.simulator.network import Network
from garbagetruck.chaos.simulator.raft.faults import Faults
from garbagetruck.chaos.simulator.raft.host import Cluster, Host
from garbagetruck.chaos.simulator.raft.node import RaftNode
from garbagetruck.chaos.simulator.raft.operator import NAMES, Latecomer, Operator
from garbagetruck.chaos.simulator.raft.oracle import RaftOracle
from garbagetruck.chaos.simulator.raft.refounding import Refounding
from garbagetruck.chaos.simulator.raft.tcp import SimulatedTcp
from garbagetruck.chaos.simulator.result import Result, RunOutcome
from garbagetruck.chaos.simulator.world import World
from garbagetruck.cluster.raft.pysyncobj import use_simulated_time
from garbagetruck.cluster.raft.settings import RaftSettings

MEMBERS = "members"
LATECOMER = "latecomer"
CORRUPT = "corrupt"
REFOUNDED = "refounded"
ABSENTEE = "absentee"
OPERATORS = (MEMBERS, LATECOMER, CORRUPT, REFOUNDED, ABSENTEE)
"""The kinds of faults that an operator causes."""
THREE = ("n1", "n2", "n3")
FIVE = ("n1", "n2", "n3", "n4", "n5")
LATE_SHARE = 0.2
"""The probability that one founding member starts late. It applies to runs with three nodes and membership changes."""
AGAIN_SHARE = 0.2
"""The probability that one of the cluster's initial nodes is bootstrapped a second time.

It applies to runs with three nodes and membership changes.
"""
FAULTS_MS = 12_000
"""The simulated time at which all faults end."""
RECOVERED_MS = 15_000
"""The simulated time by which the cluster must have recovered.

As proof of recovery, the cluster must acknowledge at least one proposal that is made after this time.
"""
QUIT_MS = 16_500
"""The simulated time at which clients stop proposing entries."""
END_MS = 18_500
PROPOSALS_MS = (5, 60)
PAYLOAD_BYTES = (20, 20, 20, 200, 3_000)
SEGMENT_BYTES = 64 * 1024


class RaftSimulation:
    """One simulated run of the replicated log. Call `run` only once.

    `faults` limits the kinds of faults, and allows all kinds if it is empty. A simulated operator causes five kinds:

    - `members` adds and removes nodes.
    - `latecomer` starts one of the three initial nodes only after another has lost its disk.
    - `corrupt` damages disks and replaces their nodes.
    - `refounded` bootstraps one of the initial nodes again on a new disk.
    - `absentee` replaces all other members while one node is down.

    If `faults` is empty, the first four of these occur at random.
    """

    def __init__(self, seed: int, faults: Sequence[str] = ()) -> None:
        self._world = World(seed)
        self._chance = self._world.random("setup")
        network = Network(self._world)
        self._wires = SimulatedTcp(self._world, network)
        self._oracle = RaftOracle(
            self._world.fail,
            lambda name: self._cluster.get_voter_view(name),  # noqa: PLW0108 - `_cluster` is not set yet
        )
        self._wires.tap = self._oracle.check_message
        heartbeat_ms = self._chance.choice((50, 100, 100))
        self._cluster = Cluster(
            world=self._world,
            wires=self._wires,
            peer_wires=SimulatedTcp(self._world, network, "peer-wire"),
            make_node=RaftNode,
            oracle=self._oracle,
            settings=RaftSettings(
                heartbeat_ms=heartbeat_ms,
                election_timeout_ms_min=5 * heartbeat_ms,
                election_timeout_ms_max=10 * heartbeat_ms,
                leader_fallback_ms=5 * heartbeat_ms,
                segment_bytes=SEGMENT_BYTES,
                snapshot_entries=self._chance.choice((24, 120, 100_000)),
            ),
        )
        needs_three_nodes = LATECOMER in faults or REFOUNDED in faults
        names = THREE if needs_three_nodes else self._chance.choice((THREE,) * 5 + (FIVE,))
        if ABSENTEE in faults:
            names = NAMES[-3:]
        self._hosts = [Host(self._cluster, name, founders=names) for name in names]
        self._cluster.hosts.update({host.name: host for host in self._hosts})
        only = [each for each in faults if each not in OPERATORS]
        self._faults = Faults(
            world=self._world,
            network=network,
            hosts=self._hosts,
            oracle=lambda: self._oracle,
            only=only,
            never_calm=bool({*OPERATORS} & {*faults}),
        )
        by_chance = not faults and not self._faults.calm and self._world.random("members").happens(0.6)
        self._members_change = bool({*OPERATORS} & {*faults}) or by_chance
        corrupts = CORRUPT in faults or (by_chance and self._world.random("corrupt").happens(0.5))
        self._operator = Operator(self._cluster, self._hosts, corrupts=corrupts)
        if ABSENTEE in faults:
            self._operator.pause_until(FAULTS_MS)
            self._operator.replace_all_hosts_but_last()
        self._latecomer, self._refounding = self._choose_founder_scenario(faults)
        self._clients = self._world.random("clients")
        self._acknowledged_by_recovery = 0

    def _choose_founder_scenario(self, faults: Sequence[str]) -> tuple[Latecomer | None, Refounding | None]:
        """Choose randomly whether one of the three initial nodes starts late, or is bootstrapped twice.

        In most runs, neither happens.
        """
        world = self._world
        hosts = self._hosts
        operator = self._operator
        drawn = world.random("founders").random() if self._members_change and not faults else 1.0
        if len(hosts) != len(THREE):
            return None, None
        if LATECOMER in faults or drawn < LATE_SHARE:
            return Latecomer(world, hosts, operator), None
        if REFOUNDED in faults or drawn < LATE_SHARE + AGAIN_SHARE:
            return None, Refounding(world, hosts, operator, lambda: self._oracle.acknowledgements > 0)
        return None, None

    def run(self) -> Result:
        """Run the simulation to its end, and return the result."""
        with use_simulated_time(self._world.current_process_clock_s, self._world.random("pysyncobj")):
            try:
                return self._run()
            finally:
                self._world.close_all()

    def _run(self) -> Result:
        world = self._world
        for host in self._hosts:
            begins_ms = self._chance.randrange(300)
            if self._latecomer is None or host is not self._latecomer.late:
                world.after(begins_ms * NS_PER_MS, host.start)
        if self._latecomer is not None:
            self._latecomer.schedule_disk_loss()
        if self._refounding is not None:
            self._refounding.schedule_disk_loss()
        world.after(NS_PER_S, self._propose_at_leaders)
        world.after(NS_PER_S, self._request_confirmation)
        self._faults.schedule_faults(FAULTS_MS)
        if self._members_change:
            self._operator.schedule_membership_changes(FAULTS_MS)
        world.after(RECOVERED_MS * NS_PER_MS, self._on_recovered)
        world.run_until(END_MS * NS_PER_MS)
        if not world.failures:
            self._check_final_state()
        return self._build_result()

    # --- clients -----------------------------------------------------------------------------------------------------

    def _propose_at_leaders(self) -> None:
        """Propose an entry at every node that believes that it is the leader, and schedule the next round."""
        world = self._world
        chance = self._clients
        for host in self._hosts:
            node = host.node
            size_bytes = chance.choice(PAYLOAD_BYTES)
            if node is not None:
                node.main.post(0, partial(node.main.loop.call_soon, node.propose, size_bytes))
        if world.now_ns < QUIT_MS * NS_PER_MS:
            world.after(chance.randint(*PROPOSALS_MS) * NS_PER_MS, self._propose_at_leaders)

    def _request_confirmation(self) -> None:
        """Ask a random node to confirm its leadership, and schedule the next request."""
        node = self._clients.choice(self._hosts).node
        if node is not None:
            node.main.post(0, lambda: node.main.loop.start(node.confirm_leadership()))
        self._world.after(self._clients.randint(10, 200) * NS_PER_MS, self._request_confirmation)

    # --- the end -----------------------------------------------------------------------------------------------------

    def _on_recovered(self) -> None:
        self._acknowledged_by_recovery = self._oracle.acknowledgements

    def _check_final_state(self) -> None:
        applied = {host.name: host.node.checksums.index for host in self._hosts if host.node is not None}
        if len(applied) < len(self._hosts):
            self._world.fail(f"I4: only the nodes {sorted(applied)} are running, long after the last fault")
        self._oracle.check_at_end(applied)
        if self._operator.is_busy:
            self._world.fail("I4: a change of the voters has not finished, long after the last fault")
        if self._oracle.acknowledgements == self._acknowledged_by_recovery:
            self._world.fail("I4: nothing is acknowledged, long after the last fault")

    def _build_result(self) -> Result:
        oracle = self._oracle
        faults = self._faults
        mode = "calm" if faults.calm else "storm"
        power_losses = sum(host.power_losses for host in self._hosts)
        summary = (
            f"{len(self._hosts)} in {mode} acknowledged={oracle.acknowledgements} entries={oracle.applied_max}"
            f" terms={oracle.term_max} confirmed={oracle.confirmations} restored={oracle.restored_count}"
            f" changes={oracle.electorate.changes} corrupted={self._operator.corrupted} dark={power_losses}"
            f" faults={dict(sorted(faults.bitten.items()))}"
        )
        self._world.note(f"end {summary}")
        if self._world.failures:
            verdict = RunOutcome.VIOLATED
        elif oracle.acknowledgements and (faults.bitten or self._operator.done):
            verdict = RunOutcome.PASSED
        else:
            verdict = RunOutcome.UNDECIDED
        return Result(self._world.seed, verdict, tuple(self._world.failures), tuple(self._world.history), summary)


def simulate_raft(seed: int, faults: Sequence[str] = ()) -> Result:
    """Run the Raft simulation with one random seed.

    `faults` names the kinds of faults to inject, or is empty for all.
    """
    return RaftSimulation(seed, faults).run()
