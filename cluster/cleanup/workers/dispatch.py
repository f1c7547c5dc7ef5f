"""Matches the waiting cleanups of worker handlers with workers, and gives up on those whose worker stays away.

Invariants:

- A cleanup without a worker is not read, claimed or postponed. It costs nothing, and its resource can be leased.
- Attempts are bounded by their workers' concurrency and pace, and use none of the executor's slots. They are sent ahead
  only while half of the handler's room is free, and no worker could start them at once. So a worker or a host that
  hangs delays no other.
- A cleanup that has been due for `absent_max` without a worker becomes a dead letter (I4), unless `absences.py` is
  going to discard it.

Must not know: what an attempt does, what a task is.
"""

import itertools
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from garbagetruck.base.durations import format_duration
from garbagetruck.base.units import NS_PER_MS
from garbagetruck.cluster.access.grants import Grant
from garbagetruck.cluster.cleanup.ledger import Ledger
from garbagetruck.cluster.cleanup.registry import HandlerRegistry, Registered
from garbagetruck.cluster.cleanup.workers.absences import AbsenceWatch
from garbagetruck.cluster.cleanup.workers.assignment import Assignment, NoWorker, StandIn
from garbagetruck.cluster.cleanup.workers.handler import WorkerHandler
from garbagetruck.cluster.cleanup.workers.roster import SETTLE_MS_MAX, Roster, Worker
from garbagetruck.cluster.handlers.interface import NotYet, ObservationError
from garbagetruck.cluster.handlers.settings import SLOTS_MAX
from garbagetruck.cluster.machine.absent_hosts import only_host
from garbagetruck.cluster.machine.model import Resource

PATROL_EVERY_S = 1.0
PATROL_HOSTS_MAX = 100
"""How many hosts one patrol examines for overdue cleanups. The next patrol goes on from there."""
PASSED_OVER_MAX = 100
"""How many cleanups that are about to be discarded a patrol reads, to find one that needs an operator."""
WITHOUT_WORKER_MAX = 16
"""Attempts at once that only postpone or give up."""
NOT_COVERED = "no available worker has a grant that covers it"

Choose = Callable[[Mapping[str, Iterator[Resource]], Callable[[], bool]], Iterator[Resource]]
"""Yields cleanups from their namespaces' lists in fair order, while the condition holds and the handler may begin."""


class Line(NamedTuple):
    """The cleanups that wait for the same workers."""

    handler: str
    host: str
    namespace: str


@dataclass(frozen=True, slots=True)
class Match:
    """An attempt that must be started at once. The executor calls `release` when it has ended."""

    resource: Resource
    registered: Registered
    release: Callable[[], None]


class Dispatcher:
    """Runs on the executor's loop."""

    def __init__(
        self,
        *,
        ledger: Ledger,
        registry: HandlerRegistry,
        roster: Roster,
        absences: AbsenceWatch,
        observe_timeout_s: float,
        monotonic_ns: Callable[[], int],
    ) -> None:
        self._ledger = ledger
        self._registry = registry
        self._roster = roster
        self._absences = absences
        self._observe_timeout_s = observe_timeout_s
        self._monotonic_ns = monotonic_ns
        self._running: Counter[tuple[str, str]] = Counter()
        """Attempts that have a worker, by handler and host."""
        self._of_handler: Counter[str] = Counter()
        self._without_worker = 0
        self._unexamined: list[tuple[str, str]] = []
        """The handlers and hosts that are left of this round of patrols."""
        self._overdue: dict[Line, int] = {}
        """From when on each line is given up, on the monotonic clock."""

    def matches(self, registered: Registered, choose: Choose) -> Iterator[Match]:
        """The attempts of one handler that can start now."""
        name = registered.settings.name
        now_ns = self._monotonic_ns()
        for line in [line for line, from_ns in self._overdue.items() if line.handler == name and from_ns <= now_ns]:
            if self._without_worker < WITHOUT_WORKER_MAX:
                yield from self._for_giving_up(registered, line, choose)
        waiting = self._ledger.waiting_by_host(name)
        hosts = self._roster.hosts(name) if isinstance(registered.handler, WorkerHandler) else ()
        for host in [each for each in hosts if each in waiting]:
            yield from self._for_workers(registered, host, choose)

    def waiting_for_worker(self, handler: str) -> int:
        """How many of a worker handler's cleanups have no worker. Its cost does not grow with the absent hosts."""
        attended = sum(
            number
            for host in self._roster.hosts(handler)
            for namespace, number in self._ledger.waiting_by_namespace(handler, host).items()
            if self._is_attended(Line(handler, host, namespace))
        )
        return self._ledger.waiting_counts().get(handler, 0) - attended

    def discards_unattended(self, handler: str) -> bool:
        """Whether the handler's waits for a worker end by themselves, through `when_absent`.

        They do not if a connected worker cannot take its host's cleanups, for example because of its grant.
        """
        if not (self._absences.discards(handler) and self._ledger.features().absent_hosts):
            return False
        return all(
            self._is_attended(Line(handler, host, namespace))
            for host in self._roster.hosts(handler)
            for namespace, number in self._ledger.waiting_by_namespace(handler, host).items()
            if number
        )

    def patrol(self) -> bool:
        """Examine some hosts for cleanups that have waited too long. Return whether any are known."""
        if not self._unexamined:
            names = self._registry.names
            self._unexamined = [(name, host) for name in names for host in self._ledger.waiting_by_host(name)]
        for _ in range(min(PATROL_HOSTS_MAX, len(self._unexamined))):
            handler, host = self._unexamined.pop()
            if (absent_ms_max := self._absent_ms_max(handler, host)) is None:
                continue
            from_ns = self._monotonic_ns() + min(absent_ms_max, SETTLE_MS_MAX) * NS_PER_MS
            for namespace, waiting in self._ledger.waiting(handler, host).items():
                line = Line(handler, host, namespace)
                if not self._is_attended(line) and any(self._overdue_of(line, waiting, absent_ms_max)):
                    self._overdue.setdefault(line, from_ns)
        return bool(self._overdue)

    def forget(self) -> None:
        """A new leadership knows nothing of absences."""
        self._unexamined.clear()
        self._overdue.clear()

    # -- with a worker ----------------------------------------------------------------------------------------

    def _for_workers(self, registered: Registered, host: str, choose: Choose) -> Iterator[Match]:
        name = registered.settings.name
        workers = self._roster.hosts(registered.settings.name)[host]
        slots_max = registered.settings.slots_max or SLOTS_MAX
        available = [each for each in workers if each.is_available]
        ahead = {each: each.ahead for each in available}

        def takes_more(worker: Worker) -> bool:
            if (free := worker.free) > 0:
                return True
            is_half_free = 2 * self._running[name, host] < slots_max and 2 * self._of_handler[name] < SLOTS_MAX
            return is_half_free and free + ahead[worker] > 0

        def more() -> bool:
            return self._running[name, host] < slots_max and any(map(takes_more, available))

        def while_room(namespace: str, waiting: Iterator[Resource]) -> Iterator[Resource]:
            entering = [each for each in available if each.grant.enters(namespace)]
            return itertools.takewhile(lambda _: any(map(takes_more, entering)), waiting)

        if not more():
            return
        lines = {key: while_room(key, each) for key, each in self._ledger.waiting(name, host).items()}
        for resource in choose(lines, more):
            covering = [each for each in available if covers(each.grant, resource)]
            if worker := max(filter(takes_more, covering), key=_readiness, default=None):
                yield self._assign(registered, worker, resource)
            elif not covering and self._without_worker < WITHOUT_WORKER_MAX:
                yield self._without(registered, resource, NotYet(NOT_COVERED))
            else:
                lines[resource.namespace] = iter(())  # skipping it would mean reading the whole backlog

    def _assign(self, registered: Registered, worker: Worker, resource: Resource) -> Match:
        self._count(worker, 1)
        self._roster.note_served(worker)
        assignment = Assignment(registered.handler, self._roster, worker, resource, self._observe_timeout_s)
        return _match(resource, registered, assignment, partial(self._count, worker, -1))

    def _count(self, worker: Worker, change: int) -> None:
        key = (worker.offer.handler, worker.offer.host)
        worker.attempts += change
        self._of_handler[worker.offer.handler] += change
        self._running[key] += change
        if not self._running[key]:
            del self._running[key]

    # -- without one ------------------------------------------------------------------------------------------

    def _for_giving_up(self, registered: Registered, line: Line, choose: Choose) -> Iterator[Match]:
        absent_ms_max = self._absent_ms_max(line.handler, line.host) or 0
        waiting = self._ledger.waiting(line.handler, line.host).get(line.namespace, iter(()))
        overdue = self._overdue_of(line, waiting, absent_ms_max)
        if self._is_attended(line) or (first := next(overdue, None)) is None:
            del self._overdue[line]
            return
        whose = f"the host {line.host}" if line.host else f"the handler {line.handler}"
        error = (
            f"it has waited {format_duration(absent_ms_max)}, and no worker of {whose} is available; start one and "
            "retry the cleanup, or discard it if its data is gone for good"
        )
        lines = {line.namespace: itertools.chain((first,), overdue)}
        for resource in choose(lines, lambda: self._without_worker < WITHOUT_WORKER_MAX):
            yield self._without(registered, resource, ObservationError(error, retryable=False, of_target=True))

    def _without(self, registered: Registered, resource: Resource, answer: NotYet | ObservationError) -> Match:
        def release() -> None:
            self._without_worker -= 1

        self._without_worker += 1
        return _match(resource, registered, NoWorker(registered.handler, answer), release)

    def _is_attended(self, line: Line) -> bool:
        workers = self._roster.hosts(line.handler).get(line.host, ())
        return any(each.is_available and each.grant.enters(line.namespace) for each in workers)

    def _absent_ms_max(self, handler: str, host: str) -> int | None:
        """None if these cleanups need no worker. A host's cleanups are stranded if their handler changed its kind."""
        registered = self._registry.find(handler)
        if registered is not None and isinstance(registered.handler, WorkerHandler):
            return registered.handler.absent_ms_max
        return 0 if host else None

    def _overdue_of(self, line: Line, waiting: Iterator[Resource], absent_ms_max: int) -> Iterator[Resource]:
        """Those of a line's cleanups that become dead letters unless a worker attends to them."""
        due_before_ms = self._ledger.clock_ms() - absent_ms_max
        overdue = itertools.takewhile(lambda each: each.due_ms <= due_before_ms, waiting)
        is_host_absent = bool(line.host) and line.host not in self._roster.hosts(line.handler)
        if not (is_host_absent and self._absences.discards(line.handler)):
            return overdue
        if not self._absences.is_gone((line.handler, line.host)):
            return iter(())
        return (each for each in itertools.islice(overdue, PASSED_OVER_MAX) if only_host(each) is None)


def _match(resource: Resource, registered: Registered, stand_in: StandIn, release: Callable[[], None]) -> Match:
    return Match(resource, Registered(registered.settings, stand_in), release)


def covers(grant: Grant, resource: Resource) -> bool:
    assert resource.cleanup is not None, "a due resource has a cleanup"
    return grant.covers(resource.namespace, resource.name) and grant.may_clean(resource.cleanup.target)


def _readiness(worker: Worker) -> tuple[bool, bool, int]:
    """Starting at once is better than waiting. A worker between two Polls may just have died."""
    free = worker.free
    return free > 0, worker.poll is not None, free
