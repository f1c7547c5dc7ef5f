"""Finds out whether a cleanup is waiting because its handler or worker is missing.

The replicated state does not record that reason.
"""

from collections.abc import Sequence
from contextlib import suppress

from garbagetruck.base.waits import Wait
from garbagetruck.cluster.access.grants import ALL
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.errors import OperatingError
from garbagetruck.cluster.gateway import CleanupResolver
from garbagetruck.cluster.machine.cleaning import Obstacle
from garbagetruck.cluster.machine.records import Resource, ResourceState
from garbagetruck.v1 import cleanup_pb2

ASK_LEADER_S_MAX = 1.0
"""The timeout for asking the leader which workers are connected."""


class MissingHandlers:
    """Reports the handlers that are missing or disabled on this node, and the workers that are not connected."""

    def __init__(self, own: CleanupResolver, leader_handlers: Sequence[cleanup_pb2.Handler]) -> None:
        self._own = own
        self._short_of_workers = {each.name for each in leader_handlers if each.waiting_for_worker}
        self._served = {
            (handler.name, worker.host, namespace)
            for handler in leader_handlers
            for worker in handler.workers
            for namespace in (() if worker.contested else worker.namespaces)
        }

    def obstacle(self, resource: Resource) -> Obstacle | None:
        """Return the obstacle if the handler or worker for this resource's cleanup is unavailable, or else None."""
        if resource.cleanup is None:
            return None
        handler = resource.cleanup.handler
        host = resource.cleanup.host
        if not self._own.has_handler(handler):
            return Obstacle(Wait.UNKNOWN_HANDLER, f"this node has no handler {handler!r}: is it configured?")
        if (reason := self._own.disabled().get(handler)) is not None:
            return Obstacle(Wait.HANDLER_DISABLED, f"the handler {handler!r} is disabled on this node: {reason}")
        if resource.state is not ResourceState.DUE or handler not in self._short_of_workers:
            return None
        if self._served & {(handler, host, resource.namespace), (handler, host, ALL)}:
            return None
        whose = f"the handler {handler!r}" + (f" on the host {host}" if host else "")
        return Obstacle(Wait.NO_WORKER, f"no worker of {whose} is available; the cleanup waits until a worker connects")


async def find_missing_handlers(call: Call) -> MissingHandlers:
    """Return which handlers and workers are currently missing.

    The leader is asked for its workers only if cleanups are waiting for a worker handler. If the leader does not
    answer, no worker is reported as missing.
    """
    node = call.node
    request = cleanup_pb2.ListHandlersRequest()
    handlers = ()
    if any(map(node.cleanups.has_workers, node.machine.ready_counts())):
        with suppress(OperatingError):
            timeout_s = min(ASK_LEADER_S_MAX, call.timeout_s / 2)
            handlers = (await node.workers.call(request, call.rights.effective_grant, timeout_s=timeout_s)).handlers
    return MissingHandlers(node.cleanups, handlers)
