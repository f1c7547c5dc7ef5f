"""A node's metrics over a bare machine, and a function that makes each metric appear."""

import enum

from prometheus_client import generate_latest
from prometheus_client.parser import text_string_to_metric_families

from garbagetruck.cluster.errors import NotSealed
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import codec
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.machine.records.operations import Batch, EnterEpoch, Operation
from garbagetruck.cluster.observe.metrics import NodeMetrics
from tests.unit.observe.node import a_node


class End(enum.Enum):
    DONE = "done"


class World:
    """A machine that is applied to, a node that says what it is told to, and its metrics."""

    def __init__(self) -> None:
        self.machine = Machine()
        self.is_replaying = False
        self.facts = a_node(clock_ms=1_000)
        self.metrics = NodeMetrics(lambda: self.facts, self.machine)
        self._sequence = 0
        self.apply(EnterEpoch("n1"))

    def apply(self, *operations: Operation, at_ms: int = 1_000) -> None:
        self._sequence += 1
        self.facts = a_node(clock_ms=max(self.facts.clock_ms, at_ms), is_replaying=self.is_replaying)
        batch = Batch(LEVEL_NEWEST, 1, at_ms, "n1", self._sequence, operations)
        self.metrics.log.on_applied(self.machine.apply(codec.encode_batch(batch)))
        self.metrics.log.on_progress()

    def text(self) -> str:
        return generate_latest(self.metrics).decode()

    def value(self, sample: str, **labels: str) -> float | None:
        for family in text_string_to_metric_families(self.text()):
            for each in family.samples:
                if each.name == sample and each.labels == labels:
                    return each.value
        return None


def names_of(world: World) -> set[str]:
    return {line.split(" ")[2] for line in world.text().splitlines() if line.startswith("# TYPE garbagetruck_")} | {
        line.split(" ")[2] for line in world.text().splitlines() if line.startswith("# TYPE grpc_")
    }


def exercise(world: World) -> None:
    """Let everything that is counted happen once."""
    method = world.metrics.calls.create_method_observer("garbagetruck.v1.LeaseService", "Acquire", "unary")
    method.record_call_started()
    method.record_call_finished("OK", 0.002)
    cleanups = world.metrics.cleanups
    cleanups.slots_in_use("file", 2)
    cleanups.claim_refused("file", "CLEANUP_NOT_DUE")
    cleanups.claim_refused("file", "[Errno 5] a text that nobody bounded")
    cleanups.attempt_ended("file", End.DONE, 0.01)
    cleanups.cleanup_completed("file", 0.2)
    cleanups.report_lost("file")
    cleanups.handler_unknown("a client's word")
    world.metrics.log.commit_seconds.observe(0.002)
    world.metrics.log.apply_seconds.observe(0.0003)
    world.metrics.log.count_failed_proposal(NotSealed, 3)
