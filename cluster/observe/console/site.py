"""The console's routes, and what guards them: the Host, the origin of a POST, TLS and logins.

Invariants:
- Only a confirmed POST from the console's own pages changes anything.
- An unknown DNS name in `Host` is refused, because a foreign page can point its own name at this node (DNS rebinding).
- A token is accepted only over TLS or loopback. It stays in this node's memory; the browser gets a random key.
- Without a grant, actions work only from the node's own machine.
"""

import asyncio
import ipaddress
import re
import secrets
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import cache, partial
from http import HTTPStatus
from typing import Any, NamedTuple, TypeAlias
from urllib.parse import parse_qsl

import structlog
from aiohttp import web
from aiohttp.typedefs import Handler
from grpc import StatusCode

from garbagetruck.cluster.api.errors import CallError, of_reason
from garbagetruck.cluster.observe.console import browsing, history, pages
from garbagetruck.cluster.observe.console.actions import ACTIONS, OFFERS
from garbagetruck.cluster.observe.console.rendering import FOLDER, templates
from garbagetruck.cluster.observe.console.visit import ROWS_MAX, Context, Curves, Invoke, Visit
from garbagetruck.cluster.status import NodeStatus
from garbagetruck.v1 import header_pb2

View: TypeAlias = Callable[[web.Request, Visit], Awaitable[web.Response]]

FORM_BYTES_MAX = 512 * 1024
LOGIN_S_MAX = 12 * 3_600
LOGINS_PER_TOKEN_MAX = 100
"""One more ends that token's oldest login."""
PAGES_AT_ONCE_MAX = 4
"""Further pages wait, so that renewals do not. Actions never wait for pages."""
SEARCHES_AT_ONCE_MAX = 2
"""Searches can take seconds, so they wait in a line of their own."""
REASON_BYTES_MAX = 1_024

PAGES = {
    "/": pages.now,
    "/cleanups": pages.cleanups,
    "/history": history.history,
    "/r/{ns}": pages.resource,
    "/r/{ns}/{name:.+}": pages.resource,
    "/resources": browsing.resources,
    "/search": browsing.resources,
    "/namespaces": browsing.namespaces,
    "/namespaces/{ns}": browsing.namespace,
    "/handlers": pages.handlers,
    "/holders": pages.holders,
    "/cluster": pages.cluster,
    "/events": pages.events,
}
STATIC = {"console.css": "text/css", "console.js": "text/javascript", "icon.svg": "image/svg+xml"}
HEADERS = {
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
    "connect-src 'self'; form-action 'self'; base-uri 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Cache-Control": "no-store",
}
FAILURES = {
    StatusCode.INVALID_ARGUMENT: (400, "That request is not valid"),
    StatusCode.PERMISSION_DENIED: (403, "Your grant does not allow that"),
    StatusCode.NOT_FOUND: (404, "Not found"),
    StatusCode.INTERNAL: (500, "The node has a bug"),
    StatusCode.UNAVAILABLE: (503, "The cluster cannot answer now"),
}
HOST = re.compile(r"(?:\[([0-9a-f:.]+)\]|([a-z0-9_.-]+?)\.?)(?::[0-9]{1,5})?")
OWN_PATH = re.compile(r"/(?![/\\])[!-~]*")
PROXY_HEADERS = ("Forwarded", "X-Forwarded-For", "X-Real-IP", "Via")
LOGGED_FIELDS = ("ns", "name", "holder", "handler", "member", "duration")
FORM_FIELDS = ("reason", "seen", "request_id")
"""A confirmation sets these itself, so that a link cannot."""

_log = structlog.get_logger(__name__)


class Login(NamedTuple):
    """A browser that has shown a token."""

    token: str
    ends_s: float


class Console:
    """Runs on the node's main loop."""

    def __init__(
        self, invoke: Invoke, status: Callable[[], NodeStatus], curves: Curves, hosts: Sequence[str], *, has_tls: bool
    ) -> None:
        self._invoke = invoke
        self._status = status
        self._curves = curves
        self._hosts = {"localhost", *(each.lower().removesuffix(".") for each in hosts)}
        self._has_tls = has_tls
        self._logins: dict[str, Login] = {}
        self._rendering = asyncio.Semaphore(PAGES_AT_ONCE_MAX)
        self._searching = asyncio.Semaphore(SEARCHES_AT_ONCE_MAX)

    def routes(self) -> list[web.RouteDef]:
        action = f"/do/{{action:{'|'.join(ACTIONS)}}}"
        return [
            *(web.get(path, self._guarded(partial(self._page, page))) for path, page in PAGES.items()),
            *(web.get(f"/static/{name}", partial(_static, name)) for name in STATIC),
            *(method(action, self._guarded(self._action)) for method in (web.get, web.post)),
            *(method("/login", self._guarded(self._login)) for method in (web.get, web.post)),
            web.post("/logout", self._guarded(self._logout)),
        ]

    def _guarded(self, view: View) -> Handler:
        async def serve(request: web.Request) -> web.Response:
            self._check(request)
            login = self._logins.get(request.cookies.get(self._cookie(), ""))
            token = login.token if login and login.ends_s > time.monotonic() and _is_private(request) else ""
            visit = Visit(self._invoke, self._curves, token, await _fields(request))
            try:
                return await view(request, visit)
            except CallError as error:
                if error.answer.code is StatusCode.UNAUTHENTICATED:
                    return self._login_form(request, visit, 401)
                code, title = FAILURES.get(error.answer.code, (409, "That was refused"))
                if error.answer.reason == "OUTCOME_UNKNOWN":
                    code = 503
                    title = "The outcome is unknown: look before you repeat it"
                return self._render(request, visit, "message", code, title=title, lines=[error.message])

        return serve

    def _check(self, request: web.Request) -> None:
        host = _host(request)
        if host not in self._hosts and _address(host) is None:
            raise web.HTTPMisdirectedRequest(text="This Host is unknown. Add its name to console.hosts.\n")
        if self._has_tls and not request.secure:
            raise web.HTTPSeeOther(f"https://{request.host}{request.rel_url}")
        if request.method == "POST" and not _is_own_page(request):
            raise web.HTTPForbidden(text="Only the console's own pages may send this form. Scripts use the API.\n")

    def _render(self, request: web.Request, visit: Visit, page: str, code: int = 200, /, **shown: Any) -> web.Response:
        shown |= {"page": page, "visit": visit, "node": self._status(), "now_ms": time.time_ns() // 1_000_000}
        is_search = page in ("resources", "history") and _is_search(request, visit)  # it costs too much to repeat
        is_live = request.method == "GET" and request.path != "/login" and page != "confirm" and not is_search
        template = templates().get_template(f"{page}.html")
        text = template.render(shown, is_live=is_live, offers=OFFERS, read_only=_read_only(request, visit))
        return web.Response(status=code, text=text, content_type="text/html", headers=HEADERS)

    async def _page(
        self, page: Callable[[Visit], Awaitable[Context]], request: web.Request, visit: Visit
    ) -> web.Response:
        await self._identify(visit)
        async with self._searching if _is_search(request, visit) else self._rendering:
            shown = await page(visit)
            return self._render(request, visit, page.__name__, 400 if "problem" in shown else 200, **shown)

    async def _action(self, request: web.Request, visit: Visit) -> web.Response:
        await self._identify(visit)
        if why := _read_only(request, visit):
            return self._render(request, visit, "message", 403, title="This console is read-only for you", lines=[why])
        visit.consistency = header_pb2.READ_CONSISTENCY_LINEARIZABLE
        name = request.match_info["action"]
        reason = visit.get("reason")
        plan = await ACTIONS[name](visit)
        if request.method != "POST" or not visit.get("request_id"):
            code = 200
            problem = ""
            reason = ""
        elif visit.get("seen").split() != plan.seen.split():  # browsers rewrite line ends
            code = 409
            problem = "This changed while you were looking, so nothing was done. Check it again."
        elif (plan.needs_reason and not reason.strip()) or len(reason.encode()) > REASON_BYTES_MAX:
            code = 400
            problem = f"Give a reason, of at most {REASON_BYTES_MAX:,} bytes."
        else:
            result = await plan.run()
            about = {key: visit.get(key) for key in LOGGED_FIELDS if visit.get(key)}
            about |= {"grant": visit.who.grant.name, "reason": reason, "result": result.summary}
            _log.info("console_action", action=name, peer=request.remote, **about)
            code = HTTPStatus.CONFLICT if result.failures else HTTPStatus.OK
            return self._render(
                request, visit, "message", code, title=result.summary, lines=result.failures, back=plan.back
            )
        hidden = [each for each in visit.fields if each[0] not in (*FORM_FIELDS, "action")]
        hidden += [("seen", plan.seen), ("request_id", secrets.token_hex(16))]
        return self._render(request, visit, "confirm", code, plan=plan, hidden=hidden, problem=problem, reason=reason)

    # -- Logins --------------------------------------------------------------------------------------------------------

    async def _identify(self, visit: Visit) -> None:
        """Ask who visits. Where grants are enforced, a visitor without a token is no refusal to count and alert on."""
        access = self._status().access
        if access is not None and access.mode == "enforce" and not visit.token:
            raise of_reason("UNAUTHENTICATED", "log in first")
        try:
            visit.who = await visit.call("AccessService.WhoAmI")
        except CallError as error:
            if error.answer.code is StatusCode.UNAUTHENTICATED:
                self._logins = {key: each for key, each in self._logins.items() if each.token != visit.token}
            raise

    def _cookie(self) -> str:
        """Browsers share cookies between the ports of a host, so each node has a name of its own."""
        return f"garbagetruck-{self._status().node_id.encode().hex()}"

    def _login_form(self, request: web.Request, visit: Visit, code: int) -> web.Response:
        then = visit.get("then") if request.path == "/login" else str(request.rel_url)
        return self._render(request, visit, "login", code, then=then, is_private=_is_private(request))

    async def _login(self, request: web.Request, visit: Visit) -> web.Response:
        if not _is_private(request):
            return self._login_form(request, visit, 403)
        if request.method != "POST":
            return self._login_form(request, visit, 200)
        visit.token = visit.get("token").strip()
        if not (await visit.call("AccessService.WhoAmI")).grant.name:
            return self._login_form(request, visit, 401)
        now_s = time.monotonic()
        key = secrets.token_urlsafe(32)
        self._logins = {key: each for key, each in self._logins.items() if each.ends_s > now_s}
        self._logins[key] = Login(visit.token, now_s + LOGIN_S_MAX)
        for oldest in [key for key, each in self._logins.items() if each.token == visit.token][:-LOGINS_PER_TOKEN_MAX]:
            del self._logins[oldest]
        response = _redirect(visit.get("then") if OWN_PATH.fullmatch(visit.get("then")) else "/")
        secure = request.secure or not _is_local(request)  # not every browser keeps a secure cookie of http://localhost
        response.set_cookie(self._cookie(), key, max_age=LOGIN_S_MAX, httponly=True, secure=secure, samesite="Strict")
        return response

    async def _logout(self, request: web.Request, _: Visit) -> web.Response:
        self._logins.pop(request.cookies.get(self._cookie(), ""), None)
        response = _redirect("/login")
        response.del_cookie(self._cookie())
        return response


def _is_search(request: web.Request, visit: Visit) -> bool:
    return request.path == "/history" or bool(visit.get("q"))


def _redirect(path: str) -> web.Response:
    return web.Response(status=HTTPStatus.SEE_OTHER, headers=HEADERS | {"Location": path})


async def _static(name: str, _: web.Request) -> web.Response:
    return web.Response(
        text=_text_of(name), content_type=STATIC[name], headers=HEADERS | {"Cache-Control": "max-age=300"}
    )


@cache
def _text_of(name: str) -> str:
    return (FOLDER / "static" / name).read_text(encoding="utf-8")


async def _fields(request: web.Request) -> list[tuple[str, str]]:
    """The fields of the path, and those of the form or else of the query."""
    try:
        sent = (await request.read()).decode() if request.method == "POST" else request.rel_url.raw_query_string
        (request.path + sent).encode()  # raw bytes in the address arrive as surrogates
        return [*request.match_info.items(), *parse_qsl(sent, errors="strict", max_num_fields=2 * ROWS_MAX)]
    except ValueError as error:
        raise web.HTTPBadRequest(text="The request is not UTF-8, or has too many fields.\n") from error


def _host(request: web.Request) -> str:
    found = HOST.fullmatch(request.headers.get("Host", "").lower())
    return (found[1] or found[2]) if found else ""


def _address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(text.removeprefix("::ffff:"))
    except ValueError:
        return None


def _is_loopback(text: str | None) -> bool:
    address = _address(text or "")
    return text == "localhost" if address is None else address.is_loopback


def _is_private(request: web.Request) -> bool:
    """Whether nobody on the network can read this connection."""
    return request.secure or _is_loopback(request.remote)


def _is_local(request: web.Request) -> bool:
    """Whether the browser is on this machine, or tunnelled to it. A proxy on this machine does not make it so."""
    is_proxied = any(each in request.headers for each in PROXY_HEADERS)
    return _is_loopback(request.remote) and _is_loopback(_host(request)) and not is_proxied


def _is_own_page(request: web.Request) -> bool:
    if site := request.headers.get("Sec-Fetch-Site"):
        return site in ("same-origin", "none")
    return request.headers.get("Origin") in (f"{request.scheme}://{request.host}", f"https://{request.host}")


def _read_only(request: web.Request, visit: Visit) -> str:
    """Why this visitor may not act; empty if the API decides."""
    if visit.who is None:
        return "You are not logged in."
    if visit.who.grant.name:
        return "" if "operate" in visit.who.grant.verbs else "Actions need the role operator or admin."
    if _is_local(request):
        return ""
    return "Actions work only on loopback while [access] is off." if visit.who.mode == "off" else "Log in to act."
