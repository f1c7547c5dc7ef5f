"""Stands between the programs and the node, and loses their writes or the answers to them."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import grpc
from google.protobuf import symbol_database
from google.rpc import code_pb2, error_details_pb2, status_pb2

WRITES = {"Acquire", "BatchAcquire", "Release", "BatchRelease", "Keep", "HandOver", "EndTicket"}


class Proxy(grpc.GenericRpcHandler):
    """`fault` is one of the table's, or "cut", which refuses every call, or "silence", which answers none."""

    def __init__(self, node):
        self.fault, self.struck, self._node, self._channel = "", set(), node, grpc.insecure_channel(node)
        self.asked = []
        """The methods of all calls, in the order of their arrival."""
        self.spared = {"Check"}
        """The methods that are answered in an "outage". A node without a leader still answers that one."""
        self.outage_reason = "NO_LEADER"
        self.retry_after_s = 60
        """That is beyond every deadline, so in an "outage" the client gives up as if it had waited for that."""
        self.before = {}
        """By method, a function that runs once, before the next such call is passed on."""
        self._unanswered = []

    @contextmanager
    def serving(self):
        with ThreadPoolExecutor(200) as pool:
            server = grpc.server(pool, [self])
            address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
            server.start()
            try:
                yield address
            finally:
                server.stop(0).wait()
                self._channel.close()

    def reconnect(self):
        """This ends the calls and streams that are under way."""
        before, self._channel = (
            self._channel,
            grpc.insecure_channel(self._node, [("grpc.use_local_subchannel_pool", 1)]),
        )
        before.close()

    def recover(self):
        """End the fault. The calls that met "silence" fail, as they do when a dead connection is noticed."""
        self.fault = ""
        for given_up in self._unanswered:
            given_up.set()

    def service(self, details):
        def forward(request, context):
            method = details.method.rpartition("/")[2]
            self.asked.append(method)
            self.before.pop(method, lambda: None)()
            if self.fault == "silence":
                self._stay_silent(context)
            key = method in WRITES and _request_id(details.method, request)
            if self.fault == "outage" and method not in self.spared:
                self._say_unavailable(context)
            if self.fault == "cut" or (key and self.fault == "no_request"):
                self._lose(key, context)
            loses = key and (self.fault == "no_answer" or (self.fault == "lost_answer" and key not in self.struck))
            try:
                answers = self._channel.unary_stream(details.method)(request, metadata=context.invocation_metadata())
                context.add_callback(answers.cancel)
                yield from (self._lose(key, context) if loses else each for each in answers)
            except grpc.RpcError as error:
                context.set_trailing_metadata(error.trailing_metadata() or ())
                context.abort(error.code(), error.details())

        return grpc.unary_stream_rpc_method_handler(forward)

    def _stay_silent(self, context):
        given_up = threading.Event()
        self._unanswered.append(given_up)
        if self.fault == "silence" and context.add_callback(given_up.set):
            given_up.wait()
        context.abort(grpc.StatusCode.UNAVAILABLE, "nobody hears this")

    def _say_unavailable(self, context):
        self.struck.add("outage")
        status = status_pb2.Status(code=code_pb2.UNAVAILABLE, message="not now")
        status.details.add().Pack(error_details_pb2.ErrorInfo(domain="garbagetruck", reason=self.outage_reason))
        status.details.add().Pack(error_details_pb2.RetryInfo(retry_delay={"seconds": self.retry_after_s}))
        context.set_trailing_metadata([("grpc-status-details-bin", status.SerializeToString())])
        context.abort(grpc.StatusCode.UNAVAILABLE, status.message)

    def _lose(self, key, context):
        self.struck.add(key)
        is_final = self.fault.startswith("no_")  # a client takes UNKNOWN as it takes its deadline
        context.abort(grpc.StatusCode.UNKNOWN if is_final else grpc.StatusCode.UNAVAILABLE, "it was lost")


def _request_id(path, request):
    messages = symbol_database.Default()
    method = messages.pool.FindMethodByName(path[1:].replace("/", "."))
    return messages.GetSymbol(method.input_type.full_name).FromString(request).request_id or request
