"""A node's HTTP server, which serves the metrics, the health probes and the web console.

- `/metrics`: the Prometheus text format, or OpenMetrics if the request's `Accept` header prefers it.
- `/livez`: 200 while the event loop is running. A missing leader is no reason to restart the node, so it is ignored.
- `/readyz`: 200 if the node can serve clients, otherwise 503 with the reasons.

These three paths are served from memory, with or without TLS.

Invariants:
- The two probes answer everybody, so they tell no names.
- If the node serves only its own user, every other path is refused to other users. The console relies on this check.
- With grants enforced, the metrics need a token that may see the whole cluster, and that came over TLS or loopback.
"""

import asyncio
from collections.abc import Callable, Sequence
from pathlib import Path

from aiohttp import web
from aiohttp.typedefs import Handler
from prometheus_client import make_wsgi_app
from prometheus_client.registry import Collector

from garbagetruck.cluster.access.grants import Mode, token_proof
from garbagetruck.cluster.access.guard import Access, Credentials
from garbagetruck.cluster.access.local_users import OWN_USER_ONLY, LocalUsers, Owner
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.observe.console.site import FORM_BYTES_MAX, Console, is_tls_or_loopback
from garbagetruck.cluster.observe.console.visit import Curves, Invoke
from garbagetruck.cluster.observe.listener import Certificate, Listener
from garbagetruck.cluster.observe.metrics import GoStatusCodeCollector
from garbagetruck.cluster.status import NodeStatus

PROBES = ("/livez", "/readyz")
METRICS_ROLES = ("monitor", "admin")
METRICS_GRANT = 'a grant with role = "monitor" and namespaces = ["*"]; see `garbagetruck docs monitoring`'


class HttpServer:
    """Serves a node's metrics, health probes and console on one HTTP port.

    Call `start` once, and later `stop`. Both must be called on the node's main event loop.
    """

    def __init__(
        self,
        host: str,
        port: int,
        status: Callable[[], NodeStatus],
        machine: Machine,
        exposition: Collector,
        *,
        invoke: Invoke,
        access: Access,
        hosts: Sequence[str] = (),
        tls: tuple[Path, Path] | None = None,
        console_needs_tls: bool = False,
    ) -> None:
        """Set up the server without opening its port.

        If `port` is 0, a free port is chosen. `hosts` lists the DNS names under which the console may be accessed.
        `tls` holds the paths of the port's certificate and private key.
        """
        self._address = (host, port)
        self._status = status
        self._access = access
        self._users = LocalUsers()
        self._exposition = exposition
        self.curves = Curves(machine, lambda: not status().is_replaying)
        self._console = Console(invoke, status, self.curves, (host, *hosts), needs_tls=console_needs_tls)
        self._certificate = None if tls is None else Certificate(*tls)
        self._listener: Listener | None = None

    async def start(self) -> int:
        """Start listening, and return the port.

        Raise `OSError` if the address or the certificate cannot be used, or if visitors' users cannot be known.
        """
        app = web.Application(client_max_size=FORM_BYTES_MAX)
        if self._access.own_user_only:
            self._users.open()
            app.middlewares.append(self._refuse_other_users)
        app.router.add_get("/metrics", self._handle_metrics)
        app.router.add_get("/livez", self._handle_livez)
        app.router.add_get("/readyz", self._handle_readyz)
        app.add_routes(self._console.build_routes())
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
        self._users.close()

    @web.middleware
    async def _refuse_other_users(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        if request.path not in PROBES:
            if self._users.find_owner_of(request.transport) is not Owner.OWN_USER:
                raise web.HTTPForbidden(text=f"Refused: {OWN_USER_ONLY}.\n")
            self._console.check_host(request)  # The user's browser may be calling for another web site.
        return await handler(request)

    def _require_monitor(self, request: web.Request) -> None:
        """Reject a request unless its bearer token may read the metrics, which have the names of all tenants."""
        if not is_tls_or_loopback(request):
            remedy = "use https" if self._certificate else "set api_tls.certificate, and use https"
            raise web.HTTPForbidden(text=f"Off loopback, the metrics need TLS: {remedy}.\n")
        scheme, _, token = request.headers.get("Authorization", "").partition(" ")
        is_bearer = scheme.lower() == "bearer" and token.isascii()
        caller = self._access.identify(Credentials(token_proof(token.strip()) if is_bearer else ""))
        if caller.problem:
            raise web.HTTPUnauthorized(
                text=f"The metrics need a valid bearer token of {METRICS_GRANT}.\n",
                headers={"WWW-Authenticate": "Bearer"},
            )
        if caller.grant.role not in METRICS_ROLES or not caller.grant.covers(""):
            raise web.HTTPForbidden(text=f"The metrics need {METRICS_GRANT}.\n")

    async def _handle_metrics(self, request: web.Request) -> web.Response:
        if self._access.mode is Mode.ENFORCE:
            self._require_monitor(request)
        exposition = (
            GoStatusCodeCollector(self._exposition) if request.query.get("grpc_code") == "go" else self._exposition
        )
        environ = {"REQUEST_METHOD": "GET", "PATH_INFO": "/metrics", "HTTP_ACCEPT": request.headers.get("Accept", "")}
        headers: dict[str, str] = {}
        wsgi_app = make_wsgi_app(exposition)  # This app chooses the output format from the Accept header.
        body = wsgi_app(environ, lambda _status, response_headers: headers.update(response_headers))
        return web.Response(body=b"".join(body), headers=headers)

    async def _handle_livez(self, _: web.Request) -> web.Response:
        await asyncio.sleep(0)  # Yielding once proves that the event loop is still running tasks.
        return web.Response(text="ok\n")

    async def _handle_readyz(self, _: web.Request) -> web.Response:
        status = self._status()
        body = {
            "ready": not status.not_ready,
            "reasons": list(status.not_ready),
            "commit_index": status.commit_index,
            "applied_index": status.applied_index,
        }
        return web.json_response(body, status=503 if status.not_ready else 200)
