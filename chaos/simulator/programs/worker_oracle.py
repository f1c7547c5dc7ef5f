"""Checks the workers' deletions against the cluster's events and the store's content.

1. No worker starts its delete function after its claim has ended.
2. No delete request finds an object that was written under a lease newer than its claim.
3. No resource is reported as cleaned before its delete request has reached the store.
4. A claim that no worker asked to begin does not count as an attempt, unless its leader could not report on it.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, field

from garbagetruck.chaos.simulator.programs.oracle import ApplicationOracle, Intent
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import CleanupOutcome, Event, EventType, Resource

LAPSED = "did not report before its deadline"
DONE = (EventType.CLEANUP_DONE, EventType.CLEANUP_STEP_DONE)


@dataclass(slots=True)
class WorkerOracle:
    """Checks the deletions that workers make. Claims are identified by their fencing tokens.

    `objects` maps each key in the store to the token with which it was written.

    A worker may also decide to keep a resource. If it does so in the first cleanup attempt, no earlier delete request
    can be in flight, so the resource must survive like any other kept one.
    """

    application: ApplicationOracle
    objects: Mapping[str, int]
    asked_to_begin: set[int] = field(default_factory=set)
    _failures_before: dict[int, int] = field(default_factory=dict)
    """For each open claim, by token: how many failed attempts its resource had when the claim was made."""
    _arrived: set[int] = field(default_factory=set)
    _claims: Counter[str] = field(default_factory=Counter)

    def on_delete_started(self, worker: str, token: int, path: str) -> None:
        """Fail if a worker starts its delete function after its claim has ended (I5)."""
        if token not in self._failures_before:
            self.fail(f"I5: {worker} began to delete {path} after its claim {token} had ended")

    def on_delete_arrived(self, token: int, path: str) -> None:
        """Record that a delete has reached the store, and fail if it hits an object newer than its claim (I1)."""
        self._arrived.add(token)
        for thing, written_token in self.objects.items():
            if written_token > token and f"{thing}/".startswith(f"{path}/"):
                self.fail(
                    f"I1: {thing} was recreated with token {written_token}, and then deleted by the older claim {token}"
                )

    def on_event(self, event: Event, machine: Machine) -> None:
        """Track the start and end of claims from one of the cluster's events."""
        if event.type is EventType.CLEANUP_CLAIMED:
            self._failures_before[event.token] = _count_failures(machine, event)
            self._claims[event.resource] += 1
        elif event.type is EventType.RESOURCE_FORGOTTEN and {*event.outcomes} == {CleanupOutcome.KEPT}:
            if self._claims[event.resource] == 1:
                now_ns = self.application.now_ns()
                self.application.confirmations.append(Intent(event.resource, (), now_ns, now_ns))
        elif event.token in self._failures_before:
            used_an_attempt = _count_failures(machine, event) > self._failures_before.pop(event.token)
            self._check_claim_end(event, used_an_attempt)

    def on_cluster_restored(self) -> None:
        """Let every open claim count as an attempt, since a restored cluster cannot know whether a worker began it."""
        self.asked_to_begin.update(self._failures_before)

    def fail(self, violation: str) -> None:
        self.application.fail(violation)

    def _check_claim_end(self, event: Event, used_an_attempt: bool) -> None:
        """Check the event that ends a cleanup's claim.

        The resource may be reported as cleaned only after a delete request has reached the store. The claim may count
        as one of the cleanup's attempts only in two cases: a worker asked to begin deleting, or the leader could not
        report the claim's result.
        """
        if event.type in DONE and event.token not in self._arrived:
            self.fail(
                f"I13: {event.resource} was reported as cleaned,"
                f" but no delete request of claim {event.token} has reached the store"
            )
        if used_an_attempt and event.token not in self.asked_to_begin and LAPSED not in event.detail:
            self.fail(f"I4: {event.resource} used up a cleanup attempt that no worker began: {event.detail}")


def _count_failures(machine: Machine, event: Event) -> int:
    """Return the number of failed cleanup attempts of the event's resource, or 0 if the resource is gone."""
    resource = machine.resource(event.namespace, event.resource)
    return resource.failures if isinstance(resource, Resource) else 0
