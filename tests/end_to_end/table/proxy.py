"""Stands between the programs and the node, and loses their writes or the answers to them."""

from contextlib import asynccontextmanager

import grpc
from google.protobuf import symbol_database

WRITES = {"Acquire", "BatchAcquire", "Release", "BatchRelease", "Keep", "HandOver", "EndTicket"}


class Proxy(grpc.GenericRpcHandler):
    """`fault` is one of the table's, or "cut", which refuses every call."""

    def __init__(self):
        self.fault, self.struck = "", set()
        self._channel = None

    @asynccontextmanager
    async def serving(self):
        server = grpc.aio.server(handlers=[self])
        self.address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        await server.start()
        try:
            yield self
        finally:
            await server.stop(0)
            await self._channel.close()

    async def connect(self, node):
        """This ends the calls and streams that are under way."""
        before, self._channel = self._channel, grpc.aio.insecure_channel(node, [("grpc.use_local_subchannel_pool", 1)])
        if before:
            await before.close()

    def service(self, details):
        async def forward(request, context):
            is_write = details.method.rpartition("/")[2] in WRITES
            if self.fault == "cut" or (is_write and self.fault == "no_request"):
                await self._lose(request, context)
            key = _request_id(details.method, request) if is_write else None
            loses = is_write and (self.fault == "no_answer" or (self.fault == "lost_answer" and key not in self.struck))
            try:
                async for answer in self._channel.unary_stream(details.method)(request):
                    if loses:
                        await self._lose(key, context)
                    yield answer
            except grpc.aio.AioRpcError as error:
                await context.abort(error.code(), error.details(), tuple(error.trailing_metadata()))

        return grpc.unary_stream_rpc_method_handler(forward)

    async def _lose(self, key, context):
        self.struck.add(key)
        is_final = self.fault.startswith("no_")  # a client takes UNKNOWN as it takes its deadline
        await context.abort(grpc.StatusCode.UNKNOWN if is_final else grpc.StatusCode.UNAVAILABLE, "it was lost")


def _request_id(path, request):
    messages = symbol_database.Default()
    method = messages.pool.FindMethodByName(path[1:].replace("/", "."))
    return messages.GetSymbol(method.input_type.full_name).FromString(request).request_id or request
