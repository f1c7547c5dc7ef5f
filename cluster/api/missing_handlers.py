"""Why a cleanup waits when the machine has nothing against it: its handler or its worker is missing."""

from collections.abc import Sequence
from contextlib import suppress

from garbagetruck.base.waits import Wait
from garbagetruck.cluster.access.grants import ALL
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.errors import OperatingError
from garbagetruck.cluster.gateway import CleanupResolver
from garbagetruck.cluster.machine.model import Resource, ResourceState
from garbagetruck.cluster.machine.obstacles import Obstacle
from garbagetruck.v1 import cleanup_pb2

ASK_LEADER_S_MAX = 1.0
"""How long a read waits to learn which workers are connected."""


class MissingHandlers:
    """The handlers that this node lacks, and the workers that the leader lacks."""

    def __init__(self, own: CleanupResolver, leaders: Sequence[cleanup_pb2.Handler]) -> None:
        self._own = own
        self._short_of_workers = {each.name for each in leaders if each.waiting_for_worker}
        self._served = {
            (handler.name, worker.host, namespace)
            for handler in leaders
            for worker in handler.workers
            for namespace in (() if worker.contested else worker.namespaces)
        }

    def obstacle(self, resource: Resource) -> Obstacle | None:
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
        return Obstacle(Wait.NO_WORKER, f"no worker of {whose} is available; it is cleaned when one connects")


async def find_missing_handlers(call: Call) -> MissingHandlers:
    """Ask the leader only if cleanups of a worker handler wait. Without its answer, no worker counts as absent."""
    node = call.node
    request = cleanup_pb2.ListHandlersRequest()
    handlers = ()
    if any(map(node.cleanups.has_workers, node.machine.ready_counts())):
        with suppress(OperatingError):
            timeout_s = min(ASK_LEADER_S_MAX, call.timeout_s / 2)
            handlers = (await node.workers.call(request, call.rights.sight, timeout_s=timeout_s)).handlers
    return MissingHandlers(node.cleanups, handlers)
