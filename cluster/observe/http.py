"""A node's HTTP port: metrics, probes, and the console.

- `/metrics`: Prometheus's text, or OpenMetrics where it is asked for.
- `/livez`: 200 whenever the loop turns. That the node has no leader is no reason to restart it.
- `/readyz`: 200 when the node can answer clients, else 503 with the reasons.

These three answer from memory, to everybody, under any `Host`, with or without TLS. The console guards its own paths.
"""

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path

from aiohttp import web
from prometheus_client import make_wsgi_app
from prometheus_client.registry import Collector

from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.observe.console.site import FORM_BYTES_MAX, Console
from garbagetruck.cluster.observe.console.visit import Curves, Invoke
from garbagetruck.cluster.observe.listener import Certificate, Listener
from garbagetruck.cluster.observe.metrics import GoCodes
from garbagetruck.cluster.status import NodeStatus


class HttpServer:
    """Runs on the node's main loop. `start` once, then `stop`; both on the same loop."""

    def __init__(
        self,
        host: str,
        port: int,
        status: Callable[[], NodeStatus],
        machine: Machine,
        exposition: Collector,
        *,
        invoke: Invoke,
        hosts: Sequence[str] = (),
        tls: tuple[Path, Path] | None = None,
    ) -> None:
        """`port` 0 takes a free one. `hosts`: the console's DNS names. `tls`: its certificate and key."""
        self._address = (host, port)
        self._status = status
        self._exposition = exposition
        self.curves = Curves(machine, lambda: not status().not_ready)
        self._console = Console(invoke, status, self.curves, (host, *hosts), has_tls=tls is not None)
        self._certificate = None if tls is None else Certificate(*tls)
        self._listener: Listener | None = None

    async def start(self) -> int:
        """Listen, and return the port. Raises `OSError` if the address or the certificate cannot be used."""
        app = web.Application(client_max_size=FORM_BYTES_MAX)
        app.router.add_get("/metrics", self._metrics)
        app.router.add_get("/livez", self._livez)
        app.router.add_get("/readyz", self._readyz)
        app.add_routes(self._console.routes())
        self._listener = Listener(app, self._certificate)
        port = await self._listener.start(*self._address)
        self.curves.start()
        return port

    async def stop(self) -> None:
        """Close the port and all connections. Idempotent."""
        self.curves.stop()
        listener = self._listener
        self._listener = None
        if listener is not None:
            await listener.stop()

    async def _metrics(self, request: web.Request) -> web.Response:
        exposition = GoCodes(self._exposition) if request.query.get("grpc_code") == "go" else self._exposition
        asked = {"REQUEST_METHOD": "GET", "PATH_INFO": "/metrics", "HTTP_ACCEPT": request.headers.get("Accept", "")}
        headers: dict[str, str] = {}
        body = make_wsgi_app(exposition)(
            asked, lambda _status, answered: headers.update(answered)
        )  # it picks the format
        return web.Response(body=b"".join(body), headers=headers)

    async def _livez(self, _: web.Request) -> web.Response:
        await asyncio.sleep(0)  # liveness means that the loop turns
        return web.Response(text="ok\n")

    async def _readyz(self, _: web.Request) -> web.Response:
        status = self._status()
        body = {
            "ready": not status.not_ready,
            "reasons": list(status.not_ready),
            "node": status.node_id,
            "leader": status.leader_id or None,
            "commit_index": status.commit_index,
            "applied_index": status.applied_index,
        }
        return web.json_response(body, status=503 if status.not_ready else 200)
