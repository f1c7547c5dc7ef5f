"""An exchange on a bench: what the engine does once in each turn, with fakes for pysyncobj and the network."""

from types import SimpleNamespace
from typing import Any

from garbagetruck.cluster.raft import wire
from garbagetruck.cluster.raft.exchange import Exchange, HandOff, Request
from garbagetruck.cluster.raft.log import Entry, Role
from garbagetruck.cluster.raft.membership import VoterChanger
from garbagetruck.cluster.raft.settings import RaftSettings
from tests.unit.raft.links import VirtualTime, voting
from tests.unit.raft.stage import SETTINGS


class FakeConsensus:
    """As much of pysyncobj as the engine looks at."""

    def __init__(self) -> None:
        self.role, self.term = Role.LEADER, 4
        self.leader: str | None = "n1"
        self.commit_index = self.applied_index = 9
        self.journal = SimpleNamespace(last_index=9, durable_index=9, is_space_low=False)
        self.applied: list[Entry] = []
        self.proposed: list[bytes] = []
        self.asked_to_stand: list[str | None] = []
        self.target_is_caught_up = True

    def propose(self, payload: bytes) -> None:
        self.proposed.append(payload)

    def send_timeout_now(self, node_id: str | None) -> bool:
        if self.target_is_caught_up:
            self.asked_to_stand.append(node_id)
        return self.target_is_caught_up

    def advance_term(self, term: int) -> None:
        self.role, self.term, self.leader = Role.FOLLOWER, term, None

    def is_leader_in_term(self, term: int) -> bool:
        return self.role is Role.LEADER and self.term == term

    def depose(self, leader: str | None = "n2") -> None:
        self.role, self.term, self.leader = Role.FOLLOWER, self.term + 1, leader


class FakeTransport:
    def __init__(self) -> None:
        self.connected = frozenset({"n2", "n3"})
        self.election = SimpleNamespace(is_leader_alive=lambda leader: leader != "n1")
        self.probes: list[tuple[str, wire.Probe]] = []
        self.are_heartbeats_due = False
        self.heartbeats = SimpleNamespace(announce_commit=lambda: setattr(self, "are_heartbeats_due", True))

    def send_now(self, node_id: str, probe: wire.Probe) -> None:
        self.probes.append((node_id, probe))


class Unmet:
    """Knows no disks."""

    def get_disk_id(self, _node_id: str) -> str:
        return ""

    def was_removed(self, _node_id: str, _disk_id: str) -> bool:
        return False


class Bench:
    """An exchange whose surroundings are fakes; `step` is what happens once in each turn."""

    def __init__(self, settings: RaftSettings = SETTINGS) -> None:
        self.clock = VirtualTime()
        self.consensus, self.transport = FakeConsensus(), FakeTransport()
        self.hand_offs: list[HandOff] = []
        self.exchange = Exchange(
            node_id="n1",
            voters=voting("n1", "n2", "n3"),
            changer=VoterChanger("n1", Unmet()),
            settings=settings,
            monotonic_ns=self.clock.monotonic_ns,
            hand_over=self.hand_offs.append,
        )

    @property
    def low_on_space(self) -> frozenset[str]:
        """As last handed over."""
        return next(each.status.low_on_space for each in reversed(self.hand_offs) if each.status is not None)

    def turn_for(self, ms: int, *, main_loop_turns: bool) -> None:
        """Let the Raft thread turn that long, and the main loop take what it is given, or not."""
        for _ in range(ms // SETTINGS.tick_ms):
            self.step(after_ms=SETTINGS.tick_ms)
            if main_loop_turns:
                self.answer()

    def answer(self) -> None:
        """The main loop takes everything."""
        for hand_off in self.hand_offs:
            if hand_off.ping is not None:
                hand_off.ping.answered = True

    def step(self, *requests: Request, after_ms: int = 0) -> list[object]:
        self.clock.advance(after_ms)
        for request in requests:
            self.exchange.put(request)
        before = len(self.hand_offs)
        surroundings: Any = self.consensus, self.transport
        self.exchange.process_requests(*surroundings)
        return [reply for hand_off in self.hand_offs[before:] for reply in hand_off.replies]
