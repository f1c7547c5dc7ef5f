"""Matches the waiting cleanups of worker handlers with workers, and fails the cleanups that get no worker for too long.

Invariants:

- A cleanup without a worker is not claimed until it has waited too long, so its resource can still be leased. Such a
  cleanup is postponed only if some worker's grant covers its namespace, but no grant covers the cleanup itself.
- A worker or a host that hangs delays no other. Attempts are limited by their workers' concurrency and measured speed,
  and do not count towards the leader's own limit on running attempts. An attempt is queued at a busy worker only while
  half of the handler's capacity is free, and no worker could start it immediately.
- A cleanup that has been due for `absent_max` without a worker becomes a dead letter (I4), unless `absences.py` is
  going to discard it.

This module does not deal with the steps inside an attempt, or with the tasks that are sent to workers.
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
from garbagetruck.cluster.machine.cleaning import common_handler_and_host
from garbagetruck.cluster.machine.records import Resource

PATROL_EVERY_S = 1.0
PATROL_HOSTS_MAX = 100
"""The most hosts that one periodic check examines for cleanups that have waited too long for a worker.

The next check continues with the remaining hosts.
"""
PASSED_OVER_MAX = 100
"""The most cleanups that one periodic check reads for a host without a worker.

The check reads the host's cleanups in search of one that cannot be discarded automatically, and gives up at this limit.
"""
WITHOUT_WORKER_MAX = 16
"""The most concurrent attempts that have no worker, and so only postpone or fail their cleanup."""
NOT_COVERED = "no available worker has a grant that covers this cleanup"

Choose = Callable[[Mapping[str, Iterator[Resource]], Callable[[], bool]], Iterator[Resource]]
"""A function that yields resources fairly from per-namespace queues.

It stops when the given condition returns False, or the handler may not start another attempt.
"""


class Line(NamedTuple):
    """The key of a queue of cleanups that all wait for the same workers."""

    handler: str
    host: str
    namespace: str


@dataclass(frozen=True, slots=True)
class Match:
    """A cleanup paired with the handler for its attempt.

    The executor must start the attempt immediately, and call `release` when it has ended.
    """

    resource: Resource
    registered: Registered
    release: Callable[[], None]


class Dispatcher:
    """Assigns waiting cleanups to workers, and tracks the cleanups that have no worker. Runs on the executor's loop."""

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
        """The number of running attempts that have a worker, by (handler, host)."""
        self._running_by_handler: Counter[str] = Counter()
        self._without_worker = 0
        self._unexamined: list[tuple[str, str]] = []
        """The (handler, host) pairs that the current round of periodic checks has yet to examine."""
        self._overdue: dict[Line, int] = {}
        """The queues whose cleanups have waited too long for a worker.

        Each queue maps to the monotonic time from which those cleanups are turned into dead letters.
        """

    def find_matches(self, registered: Registered, choose: Choose) -> Iterator[Match]:
        """Yield the attempts of one handler that can start now."""
        name = registered.settings.name
        now_ns = self._monotonic_ns()
        expired = [line for line, from_ns in self._overdue.items() if line.handler == name and from_ns <= now_ns]
        for line in expired:
            if self._without_worker < WITHOUT_WORKER_MAX:
                yield from self._iter_overdue_dead_letter_attempts(registered, line, choose)
        waiting = self._ledger.waiting_by_host(name)
        hosts = self._roster.hosts(name) if isinstance(registered.handler, WorkerHandler) else ()
        for host in [each for each in hosts if each in waiting]:
            yield from self._match_with_workers(registered, host, choose)

    def count_waiting_for_worker(self, handler: str) -> int:
        """Return how many of a handler's waiting cleanups have no available worker.

        The cost does not grow with the number of absent hosts.
        """
        attended = sum(
            number
            for host in self._roster.hosts(handler)
            for namespace, number in self._ledger.waiting_by_namespace(handler, host).items()
            if self._has_available_worker(Line(handler, host, namespace))
        )
        return self._ledger.waiting_counts().get(handler, 0) - attended

    def discards_cleanups_without_worker(self, handler: str) -> bool:
        """Return True if the option `when_absent` will discard all of the handler's cleanups that lack a worker.

        Return False if some host has a connected worker that cannot take the host's cleanups, for example for lack of
        permission.
        """
        if not self._absences.discards_when_absent(handler):
            return False
        return all(
            self._has_available_worker(Line(handler, host, namespace))
            for host in self._roster.hosts(handler)
            for namespace, number in self._ledger.waiting_by_namespace(handler, host).items()
            if number
        )

    def check_for_overdue_cleanups(self) -> bool:
        """Check the next few hosts for cleanups that have waited too long for a worker.

        Return True if any are known.
        """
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
                if not self._has_available_worker(line) and any(
                    self._filter_overdue_cleanups(line, waiting, absent_ms_max)
                ):
                    self._overdue.setdefault(line, from_ns)
        return bool(self._overdue)

    def reset(self) -> None:
        """Forget which cleanups have waited too long for a worker, so that the next term as leader starts afresh."""
        self._unexamined.clear()
        self._overdue.clear()

    # -- with a worker ----------------------------------------------------------------------------------------

    def _match_with_workers(self, registered: Registered, host: str, choose: Choose) -> Iterator[Match]:
        """Yield a match for each waiting cleanup of this host that one of its workers can take now."""
        name = registered.settings.name
        workers = self._roster.hosts(registered.settings.name)[host]
        slots_max = registered.settings.slots_max or SLOTS_MAX
        available = [each for each in workers if each.is_available]
        ahead = {each: each.queue_limit for each in available}

        def has_room(worker: Worker) -> bool:
            if (free := worker.free_capacity) > 0:
                return True
            is_half_free = 2 * self._running[name, host] < slots_max and 2 * self._running_by_handler[name] < SLOTS_MAX
            return is_half_free and free + ahead[worker] > 0

        def any_worker_has_room() -> bool:
            return self._running[name, host] < slots_max and any(map(has_room, available))

        def take_while_workers_have_room(namespace: str, waiting: Iterator[Resource]) -> Iterator[Resource]:
            entering = [each for each in available if each.grant.covers_namespace(namespace)]
            return itertools.takewhile(lambda _: any(map(has_room, entering)), waiting)

        if not any_worker_has_room():
            return
        lines = {key: take_while_workers_have_room(key, each) for key, each in self._ledger.waiting(name, host).items()}
        for resource in choose(lines, any_worker_has_room):
            covering = [each for each in available if grant_covers_cleanup(each.grant, resource)]
            worker = max(filter(has_room, covering), key=_worker_preference_key, default=None)
            if worker is not None:
                yield self._assign_cleanup_to_worker(registered, worker, resource)
            elif not covering and self._without_worker < WITHOUT_WORKER_MAX:
                yield self._match_without_worker(registered, resource, NotYet(NOT_COVERED))
            else:
                # Stop reading this namespace. Skipping only this resource could mean reading its whole backlog.
                lines[resource.namespace] = iter(())

    def _assign_cleanup_to_worker(self, registered: Registered, worker: Worker, resource: Resource) -> Match:
        self._adjust_attempt_counts(worker, 1)
        self._roster.mark_host_served(worker)
        assignment = Assignment(registered.handler, self._roster, worker, resource, self._observe_timeout_s)
        return _build_match(resource, registered, assignment, partial(self._adjust_attempt_counts, worker, -1))

    def _adjust_attempt_counts(self, worker: Worker, change: int) -> None:
        key = (worker.offer.handler, worker.offer.host)
        worker.attempts += change
        self._running_by_handler[worker.offer.handler] += change
        self._running[key] += change
        if not self._running[key]:
            del self._running[key]

    # -- without a worker -------------------------------------------------------------------------------------

    def _iter_overdue_dead_letter_attempts(self, registered: Registered, line: Line, choose: Choose) -> Iterator[Match]:
        """Yield attempts that make dead letters of the queue's cleanups that have waited too long for a worker.

        Yield nothing if a worker has become available.
        """
        absent_ms_max = self._absent_ms_max(line.handler, line.host) or 0
        waiting = self._ledger.waiting(line.handler, line.host).get(line.namespace, iter(()))
        overdue = self._filter_overdue_cleanups(line, waiting, absent_ms_max)
        if self._has_available_worker(line) or (first := next(overdue, None)) is None:
            del self._overdue[line]
            return
        whose = f"the host {line.host}" if line.host else f"the handler {line.handler}"
        error = (
            f"the cleanup has waited {format_duration(absent_ms_max)}, and no worker of {whose} is available; "
            "start a worker and retry the cleanup, or discard it if its data is gone for good"
        )
        lines = {line.namespace: itertools.chain((first,), overdue)}
        for resource in choose(lines, lambda: self._without_worker < WITHOUT_WORKER_MAX):
            yield self._match_without_worker(
                registered, resource, ObservationError(error, retryable=False, of_target=True)
            )

    def _match_without_worker(
        self, registered: Registered, resource: Resource, answer: NotYet | ObservationError
    ) -> Match:
        """Return a `Match` for a cleanup that gets no worker.

        Its attempt does nothing but raise the exception `answer`, which postpones or fails the cleanup.
        """

        def release() -> None:
            self._without_worker -= 1

        self._without_worker += 1
        return _build_match(resource, registered, NoWorker(registered.handler, answer), release)

    def _has_available_worker(self, line: Line) -> bool:
        workers = self._roster.hosts(line.handler).get(line.host, ())
        return any(each.is_available and each.grant.covers_namespace(line.namespace) for each in workers)

    def _absent_ms_max(self, handler: str, host: str) -> int | None:
        """Return how long the cleanups of this handler and host may wait for a worker, or None if they need no worker.

        Return 0 if the cleanups name a host but their handler is not a worker handler any more, since no worker can
        ever run them.
        """
        registered = self._registry.find(handler)
        if registered is not None and isinstance(registered.handler, WorkerHandler):
            return registered.handler.absent_ms_max
        return 0 if host else None

    def _filter_overdue_cleanups(
        self, line: Line, waiting: Iterator[Resource], absent_ms_max: int
    ) -> Iterator[Resource]:
        """Return a queue's cleanups that waited so long that they become dead letters unless a worker takes them."""
        due_before_ms = self._ledger.clock_ms() - absent_ms_max
        overdue = itertools.takewhile(lambda each: each.due_ms <= due_before_ms, waiting)
        is_host_absent = bool(line.host) and line.host not in self._roster.hosts(line.handler)
        if not (is_host_absent and self._absences.discards_when_absent(line.handler)):
            return overdue
        if not self._absences.is_absence_expired((line.handler, line.host)):
            return iter(())
        return (each for each in itertools.islice(overdue, PASSED_OVER_MAX) if common_handler_and_host(each) is None)


def _build_match(resource: Resource, registered: Registered, stand_in: StandIn, release: Callable[[], None]) -> Match:
    return Match(resource, Registered(registered.settings, stand_in), release)


def grant_covers_cleanup(grant: Grant, resource: Resource) -> bool:
    """Return True if a worker with this grant may clean the resource and its target."""
    assert resource.cleanup is not None, "a resource that is due must have a cleanup"
    return grant.covers(resource.namespace, resource.name) and grant.may_clean(resource.cleanup.target)


def _worker_preference_key(worker: Worker) -> tuple[bool, bool, int]:
    """Return a sort key that is highest for the worker that should get the next attempt.

    A worker with free capacity is best. Next comes one that is waiting in a Poll call, because a worker that is between
    two such calls may have died.
    """
    free = worker.free_capacity
    return free > 0, worker.poll is not None, free
