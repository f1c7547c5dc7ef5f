"""One connection's part in the probe, which looks for the end of an outage. `outage` decides when it runs."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from garbagetruck.base.forking import grpc
from garbagetruck.client.connection.credentials import Credentials
from garbagetruck.client.connection.endpoints import Endpoints
from garbagetruck.client.connection.failures import error_of_call, is_outage, not_sent
from garbagetruck.client.connection.process import CONNECT_S_MAX, PROCESS
from garbagetruck.client.world import grpc_timeout, monotonic_s
from garbagetruck.v1.cluster_pb2 import ListMembersRequest
from garbagetruck.v1.header_pb2 import READ_CONSISTENCY_LINEARIZABLE

ANSWER_S_MAX = 5.0


class Probe:
    """Asks nodes whether the cluster works, and moves the connection to the node that says so.

    `is_superseded` tells whether a response comes from the cluster as it was before a restore.
    """

    def __init__(self, endpoints: Endpoints, credentials: Credentials, is_superseded: Callable[[object], bool]) -> None:
        self._endpoints = endpoints
        self._credentials = credentials
        self._is_superseded = is_superseded
        self._connecting: set[asyncio.Timeout] = set()

    async def ask(self, turn: int) -> str | None:
        """Send the node whose turn it is a read that needs a leader. Return its address if it answers or refuses.

        Each request gets a new channel, because an older one may be dead or waiting to reconnect. So this also works
        after the connection was closed.
        """
        addresses = self._endpoints.addresses
        endpoint = self._endpoints.make(addresses[turn % len(addresses)])
        try:
            response = await endpoint.stubs.cluster.ListMembers(
                ListMembersRequest(consistency=READ_CONSISTENCY_LINEARIZABLE),
                timeout=grpc_timeout(ANSWER_S_MAX),
                metadata=self._credentials.metadata,
            )
            is_answered = not self._is_superseded(response)
        except grpc.aio.AioRpcError as failure:
            is_answered = not is_outage(error_of_call(failure))
        except asyncio.CancelledError:  # a cancelled task keeps its traceback, and with that gRPC's threads
            PROCESS.connects_until_s = monotonic_s() + CONNECT_S_MAX
            is_answered = False
        finally:
            await endpoint.channel.close()
        return endpoint.address if is_answered else None

    def reconnect(self, address: str) -> None:
        """Send the next calls to this node, including those that are still trying to connect."""
        self._endpoints.reconnect(address)
        while self._connecting:
            self._connecting.pop().reschedule(0)

    @asynccontextmanager
    async def connecting(self) -> AsyncIterator[None]:
        """Wrap an attempt to connect, so that `reconnect` can end it. If its packets were dropped, it takes seconds."""
        scope = asyncio.timeout(None)
        try:
            async with scope:
                self._connecting.add(scope)
                yield
        except TimeoutError:
            raise not_sent("no answer in time") from None
        finally:
            self._connecting.discard(scope)
