"""Polls the nodes of one connection to find out whether an outage has ended.

The `outage` module decides when to poll.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from garbagetruck.base.forking import grpc
from garbagetruck.client.connection.credentials import Credentials
from garbagetruck.client.connection.endpoints import Endpoints
from garbagetruck.client.connection.failures import build_not_sent_error, error_from_rpc, is_outage
from garbagetruck.client.connection.process import CONNECT_S_MAX, PROCESS
from garbagetruck.client.world import grpc_timeout, monotonic_s
from garbagetruck.v1.cluster_pb2 import ListMembersRequest
from garbagetruck.v1.header_pb2 import READ_CONSISTENCY_LINEARIZABLE

ANSWER_S_MAX = 5.0


class Probe:
    """Checks whether the cluster is available again, and switches the connection to the node that answers.

    `is_superseded` returns True for a response from the cluster as it was before a restore. Such responses are ignored.
    """

    def __init__(self, endpoints: Endpoints, credentials: Credentials, is_superseded: Callable[[object], bool]) -> None:
        self._endpoints = endpoints
        self._credentials = credentials
        self._is_superseded = is_superseded
        self._connecting: set[asyncio.Timeout] = set()

    async def poll_node(self, turn: int) -> str | None:
        """Send a read that needs a leader to one node, and return the node's address if the cluster is available.

        `turn` selects the node, in round-robin order. A refusal also shows that the cluster is available. Each request
        uses a new channel, because an older one may be dead or in its reconnect backoff. So this method also works
        after the connection was closed.
        """
        addresses = self._endpoints.addresses
        endpoint = self._endpoints.create_endpoint(addresses[turn % len(addresses)])
        try:
            response = await endpoint.stubs.cluster.ListMembers(
                ListMembersRequest(consistency=READ_CONSISTENCY_LINEARIZABLE),
                timeout=grpc_timeout(ANSWER_S_MAX),
                metadata=self._credentials.metadata,
            )
            is_answered = not self._is_superseded(response)
        except grpc.aio.AioRpcError as failure:
            is_answered = not is_outage(error_from_rpc(failure))
        except asyncio.CancelledError:
            # The error is not re-raised: a cancelled task keeps its traceback, which would keep gRPC's threads running.
            PROCESS.connects_until_s = monotonic_s() + CONNECT_S_MAX
            is_answered = False
        finally:
            await endpoint.channel.close()
        return endpoint.address if is_answered else None

    def reconnect(self, address: str) -> None:
        """Switch the connection to `address`, and interrupt pending connection attempts so that they retry there."""
        self._endpoints.reconnect(address)
        while self._connecting:
            self._connecting.pop().reschedule(0)

    @asynccontextmanager
    async def interruptible_connect(self) -> AsyncIterator[None]:
        """Wrap a connection attempt so that `reconnect` can interrupt it.

        An attempt whose packets were dropped would otherwise take seconds to fail.
        """
        scope = asyncio.timeout(None)
        is_connected = False
        try:
            async with scope:
                self._connecting.add(scope)
                yield
            is_connected = True
        except TimeoutError:
            raise build_not_sent_error("no answer in time") from None
        finally:
            self._connecting.discard(scope)
            if not is_connected:  # gRPC goes on with the attempt, and a fork has to wait for that.
                PROCESS.connects_until_s = monotonic_s() + CONNECT_S_MAX
