"""The ordered thread of a chaos node stalls until it is released, and the others keep running."""

import threading
import time
from pathlib import Path

import pytest

from garbagetruck.chaos.processes.orders import Orders
from garbagetruck.chaos.processes.threads import HELD, ORDER_POLL_NS, RAFT_THREAD, UnreliableThreads
from garbagetruck.cluster.node.world import SYSTEM_CLOCKS, Clocks

PATIENCE_S = 10.0


@pytest.fixture
def orders(tmp_path: Path) -> Orders:
    return Orders(tmp_path / "n1.threads")


@pytest.fixture
def clocks(orders: Orders) -> Clocks:
    return UnreliableThreads(orders).clocks(SYSTEM_CLOCKS)


class Reader:
    """A thread that reads the clock all the time."""

    def __init__(self, clocks: Clocks, name: str) -> None:
        self.readings = 0
        self._clocks = clocks
        self._ended = threading.Event()
        self.thread = threading.Thread(target=self._read, name=name)
        self.thread.start()

    def _read(self) -> None:
        while not self._ended.wait(0.001):
            self._clocks.monotonic_ns()
            self.readings += 1

    def end(self) -> None:
        self._ended.set()
        self.thread.join(PATIENCE_S)


def until_told(orders: Orders, lines: int) -> list[str]:
    until_s = time.monotonic() + PATIENCE_S
    while len(orders.read_effects()) < lines:
        assert time.monotonic() < until_s
        time.sleep(0.001)
    return orders.read_effects()


def test_only_chosen_thread_stalls(orders: Orders, clocks: Clocks) -> None:
    raft, other = Reader(clocks, "raft-n1"), Reader(clocks, "journal-n1")
    try:
        began_s = time.monotonic()
        orders.write_order(RAFT_THREAD)
        assert until_told(orders, 1) == [HELD]
        held_at, others = raft.readings, other.readings
        until_s = time.monotonic() + 0.2
        while time.monotonic() < until_s or other.readings == others:
            assert time.monotonic() < until_s + PATIENCE_S, "the other thread is held too"
            clocks.monotonic_ns()  # the main thread goes on
            time.sleep(0.001)
        assert raft.readings == held_at
        orders.end_fault_and_read_effects()
        _, told = until_told(orders, 2)
        stood_ms = int(told.removeprefix("raft-thread stood still for ").removesuffix(" ms"))
        assert 200 <= stood_ms <= (time.monotonic() - began_s) * 1_000
    finally:
        orders.end_fault_and_read_effects()
        for reader in (raft, other):
            reader.end()
    assert raft.readings > held_at


def test_no_thread_stalls_without_fault(orders: Orders, clocks: Clocks) -> None:
    until_ns = time.monotonic_ns() + 3 * ORDER_POLL_NS
    while clocks.monotonic_ns() < until_ns:
        pass
    assert orders.read_effects() == []
