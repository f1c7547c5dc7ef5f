"""Describes the leader's handlers, with their workers and waiting cleanups, for `ListHandlers` and the metrics."""

import heapq
from collections.abc import Callable
from dataclasses import asdict, dataclass

from garbagetruck.cluster.cleanup.ledger import Ledger
from garbagetruck.cluster.cleanup.registry import HandlerRegistry
from garbagetruck.cluster.cleanup.workers.dispatch import Dispatcher
from garbagetruck.cluster.cleanup.workers.handler import WorkerHandler
from garbagetruck.cluster.cleanup.workers.roster import Roster, Worker
from garbagetruck.cluster.status import HandlerFacts
from garbagetruck.v1 import cleanup_pb2

ABSENT_HOSTS_MAX = 100


@dataclass(frozen=True, slots=True)
class HandlerList:
    """Builds the status report of each handler. Use it on the event loop of the executor, which runs the cleanups.

    The callback `running` returns the number of running attempts for a handler.
    """

    ledger: Ledger
    registry: HandlerRegistry
    roster: Roster
    dispatcher: Dispatcher
    running: Callable[[str], int]

    def list_statuses(self) -> tuple[HandlerFacts, ...]:
        """Return the status of each handler that is registered or has waiting cleanups, sorted by name."""
        return tuple(map(self._build_handler_status, sorted({*self.registry.names, *self.ledger.waiting_counts()})))

    def list_discarding_handlers(self) -> tuple[str, ...]:
        """Return the sorted names of the handlers whose cleanups are discarded automatically if no worker connects."""
        return tuple(sorted(filter(self.dispatcher.discards_cleanups_without_worker, self.registry.names)))

    def build_response(self, host: str = "") -> cleanup_pb2.ListHandlersResponse:
        """Answer `ListHandlers`. With `host`, it lists only each handler's name and its workers on that host."""
        if host:
            found = ((name, self.roster.hosts(name).get(host, ())) for name in self.registry.names)
            handlers = (cleanup_pb2.Handler(name=name, workers=map(_worker_to_proto, each)) for name, each in found)
            return cleanup_pb2.ListHandlersResponse(handlers=handlers)
        return cleanup_pb2.ListHandlersResponse(handlers=map(self._handler_to_proto, self.list_statuses()))

    def _build_handler_status(self, name: str) -> HandlerFacts:
        registered = self.registry.find(name)
        waiting = self.ledger.waiting_counts().get(name, 0)
        kind = "" if registered is None else registered.settings.kind
        if self._find_worker_handler(name) is None:
            return HandlerFacts(name=name, kind=kind, waiting=waiting)
        present = self.roster.hosts(name)
        wanted = self.ledger.waiting_by_host(name)
        not_absent = {*present, ""}  # "" is the key for cleanups that name no host
        return HandlerFacts(
            name=name,
            kind=kind,
            waiting=waiting,
            waiting_for_worker=self.dispatcher.count_waiting_for_worker(name),
            worker_count=sum(map(len, present.values())),
            absent_host_count=len(wanted) - sum(each in wanted for each in not_absent),
        )

    def _handler_to_proto(self, facts: HandlerFacts) -> cleanup_pb2.Handler:
        name = facts.name
        handler = self._find_worker_handler(name)
        present = self.roster.hosts(name)
        workers = sorted((each for same in present.values() for each in same), key=lambda each: each.offer.name)
        waiting_by_host = self.ledger.waiting_by_host(name)
        absent = ((host, count) for host, count in waiting_by_host.items() if host and host not in present)
        return cleanup_pb2.Handler(
            **asdict(facts),
            per_host=handler is not None and handler.per_host,
            disabled_because=self.registry.disabled.get(name, ""),
            breaker_open=self.ledger.has_breaker(name),
            running=self.running(name),
            workers=map(_worker_to_proto, workers),
            absent_hosts=[
                cleanup_pb2.AbsentHost(host=host, waiting=waiting)
                for host, waiting in heapq.nlargest(ABSENT_HOSTS_MAX, absent, key=lambda each: each[1])
            ],
        )

    def _find_worker_handler(self, name: str) -> WorkerHandler | None:
        registered = self.registry.find(name)
        if registered is not None and isinstance(registered.handler, WorkerHandler):
            return registered.handler
        return None


def _worker_to_proto(worker: Worker) -> cleanup_pb2.Worker:
    return cleanup_pb2.Worker(
        name=worker.offer.name,
        host=worker.offer.host,
        grant=worker.grant.name,
        namespaces=worker.grant.namespaces,
        concurrency=worker.offer.concurrency,
        running=worker.running,
        fences=worker.offer.fences,
        contested=worker.has_host_id_conflict,
        machine=worker.offer.machine,
    )
