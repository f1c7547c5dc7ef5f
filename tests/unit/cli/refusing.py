"""A server that refuses every call."""

import contextlib
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, override

import grpc
from google.protobuf import any_pb2
from google.rpc import error_details_pb2, status_pb2
from grpc_status import rpc_status


class Refusing(grpc.GenericRpcHandler):
    """Every method of every service, refused with one reason."""

    def __init__(self, code: grpc.StatusCode, reason: str) -> None:
        info = any_pb2.Any()
        info.Pack(error_details_pb2.ErrorInfo(reason=reason, domain="garbagetruck", metadata={"oldest_index": "17"}))
        self._status = status_pb2.Status(code=code.value[0], message=f"because of {reason}", details=[info])
        # Longer than the timeout, so that no last attempt races with the deadline.
        self._status.details.add().Pack(error_details_pb2.RetryInfo(retry_delay={"seconds": 600}))

    @override
    def service(self, handler_call_details: grpc.HandlerCallDetails) -> Any:
        def refuse(request: bytes, context: grpc.ServicerContext) -> bytes:
            context.abort_with_status(rpc_status.to_status(self._status))
            raise AssertionError

        return grpc.unary_unary_rpc_method_handler(refuse)


@contextlib.contextmanager
def refusing(code: grpc.StatusCode, reason: str) -> Iterator[str]:
    server = grpc.server(ThreadPoolExecutor(2))
    server.add_generic_rpc_handlers([Refusing(code, reason)])
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    try:
        yield f"127.0.0.1:{port}"
    finally:
        server.stop(None).wait()
