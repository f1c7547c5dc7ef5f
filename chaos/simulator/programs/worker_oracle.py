"""Judges what workers do against the cluster's events and the store's content.

1. No function starts after its claim has ended.
2. No delete finds a thing that was written under a later lease than its claim.
3. Nothing is called cleaned whose delete has not arrived.
4. A claim whose worker never asked to begin uses up no attempt, unless its leader could not report on it.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field

from garbagetruck.chaos.simulator.programs.oracle import ApplicationOracle, Intent
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.model import CleanupOutcome, Event, EventType, Resource

LAPSED = "did not report before its deadline"
DONE = (EventType.CLEANUP_DONE, EventType.CLEANUP_STEP_DONE)


@dataclass(slots=True)
class WorkerOracle:
    """`objects` has the token of each thing in the store. Claims are known by their tokens.

    A resource that a worker kept in its only attempt has no delete under way, so it counts as confirmed.
    """

    application: ApplicationOracle
    objects: Mapping[str, int]
    asked_to_begin: set[int] = field(default_factory=set)
    _failures_before: dict[int, int] = field(default_factory=dict)
    """Of the claims that have not ended."""
    _arrived: set[int] = field(default_factory=set)
    _claims: Counter[str] = field(default_factory=Counter)

    def function_starts(self, worker: str, token: int, path: str) -> None:
        if token not in self._failures_before:
            self.fail(f"I5: {worker} began to delete {path} after its claim {token} had ended")

    def delete_arrives(self, token: int, path: str) -> None:
        self._arrived.add(token)
        for thing, written_token in self.objects.items():
            if written_token > token and f"{thing}/".startswith(f"{path}/"):
                self.fail(
                    f"I1: {thing} was made anew under {written_token}, and the delete of claim {token} removed it"
                )

    def happened(self, event: Event, machine: Machine) -> None:
        if event.type is EventType.CLEANUP_CLAIMED:
            self._failures_before[event.token] = _failures(machine, event)
            self._claims[event.resource] += 1
        elif event.type is EventType.RESOURCE_FORGOTTEN and {*event.outcomes} == {CleanupOutcome.KEPT}:
            if self._claims[event.resource] == 1:
                now_ns = self.application.now_ns()
                self.application.confirmations.append(Intent(event.resource, (), now_ns, now_ns))
        elif event.token in self._failures_before:
            self._ended(event, _failures(machine, event) > self._failures_before.pop(event.token))

    def began_again(self) -> None:
        """A restored cluster cannot know whether a worker began a claim, so each counts as an attempt."""
        self.asked_to_begin.update(self._failures_before)

    def fail(self, violation: str) -> None:
        self.application.fail(violation)

    def _ended(self, event: Event, used_an_attempt: bool) -> None:
        if event.type in DONE and event.token not in self._arrived:
            self.fail(f"I13: {event.resource} was called cleaned, and no delete of claim {event.token} has arrived")
        if used_an_attempt and event.token not in self.asked_to_begin and LAPSED not in event.detail:
            self.fail(f"I4: {event.resource} lost an attempt that no worker began: {event.detail}")


def _failures(machine: Machine, event: Event) -> int:
    resource = machine.resource(event.namespace, event.resource)
    return resource.failures if isinstance(resource, Resource) else 0
