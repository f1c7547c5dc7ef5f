"""One node's core up to its gateway, and peers that answer from a list."""

import asyncio

from garbagetruck.cluster.fatal import Tasks
from garbagetruck.cluster.gateway import PeerUnreachable
from garbagetruck.cluster.replication.peers.forwarding import Forwarder, ForwardHandler, MessageBounds
from garbagetruck.cluster.replication.peers.wire import (
    FailureResponse,
    PeerRequest,
    PeerResponse,
    ReadIndexResponse,
    TransferRequest,
    TransferResponse,
)
from garbagetruck.cluster.replication.submit import NodeGateway
from tests.unit.replication.rig import NODE, Rig

ADDRESSES = {"n1": "127.0.0.1:7101", "n2": "127.0.0.1:7102"}


class DirectLink:
    """Hands requests straight to a handler."""

    def __init__(self, on_fatal):
        self.tasks = Tasks(on_fatal)
        self.handlers = {}

    def request(self, node_id, build):
        if node_id not in self.handlers:
            raise PeerUnreachable("refused")
        response = asyncio.Future()

        async def answer():
            result = await self.handlers[node_id].handle(build(1))
            if not response.done():
                response.set_result(result)

        self.tasks.start(answer(), "answer")
        return response

    async def drain(self, node_id):
        pass


class Node(Rig):
    """The rig with everything up to the gateway."""

    def __init__(self, *, automatic: bool = True) -> None:
        super().__init__(automatic=automatic)
        self.link = DirectLink(self.fatal.append)
        bounds = MessageBounds(1_000, 1 << 20, 100)
        self.forwarder = Forwarder(link=self.link, bounds=bounds, on_fatal=self.fatal.append)
        self.handler = ForwardHandler(
            queue=self.queue,
            leadership=self.leadership,
            api_addresses=ADDRESSES,
            on_report=lambda _: None,
            take_snapshot=lambda *asked: self.take_snapshot(*asked),  # noqa: PLW0108 - a test sets it
            serve_work=None,
        )
        self.gateway = NodeGateway(
            node_id=NODE,
            log=self.log,
            machine=self.machine,
            applier=self.applier,
            queue=self.queue,
            leadership=self.leadership,
            forwarder=self.forwarder,
            api_addresses=ADDRESSES,
            meter=lambda _error, _operations: None,
        )

    async def stop(self) -> None:
        await self.forwarder.stop()
        await self.link.tasks.stop()
        await super().stop()


class ScriptedPeer:
    """A leader elsewhere that answers from a list."""

    def __init__(self, *answers: str) -> None:
        self.answers = list(answers)
        self.asked: list[PeerRequest] = []
        self.done = asyncio.Event()

    async def handle(self, request: PeerRequest) -> PeerResponse:
        self.asked.append(request)
        answer = self.answers.pop(0)
        if not self.answers:
            self.done.set()
        if answer == "index":
            return ReadIndexResponse(request.id, 3, 5_000, 2)
        if answer == "handed over":
            assert isinstance(request, TransferRequest)
            return TransferResponse(request.id, request.to)
        return FailureResponse(request.id, answer, f"scripted {answer}", "")
