"""The console's HTTP routes and their security checks: the `Host` header, the origin of a POST, TLS and logins.

Invariants:
- Only a confirmed POST from one of the console's pages can change the cluster.
- A request with an unknown DNS name in its `Host` header is refused, because another website could point its DNS name
  at this node (DNS rebinding). Static files are exempt.
- A token is accepted only over TLS or a loopback connection. The token stays in this node's memory, and the browser
  receives only a random key in a cookie.
- A visitor without a grant can run actions only from the machine on which the node runs.
"""

import asyncio
import ipaddress
import re
import secrets
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import cache, partial
from http import HTTPStatus
from typing import Any, NamedTuple
from urllib.parse import parse_qsl

import structlog
from aiohttp import web
from aiohttp.typedefs import Handler
from grpc import StatusCode

from garbagetruck.cluster.api.errors import CallError, from_reason
from garbagetruck.cluster.observe.console import browsing, history, pages
from garbagetruck.cluster.observe.console.actions import ACTIONS, OFFERS, Plan
from garbagetruck.cluster.observe.console.rendering import FOLDER, get_template_environment
from garbagetruck.cluster.observe.console.visit import ROWS_MAX, Context, Curves, Invoke, Visit
from garbagetruck.cluster.status import NodeStatus
from garbagetruck.v1 import header_pb2

type View = Callable[[web.Request, Visit], Awaitable[web.Response]]

FORM_BYTES_MAX = 512 * 1024
LOGIN_S_MAX = 12 * 3_600
LOGINS_PER_TOKEN_MAX = 100
"""The maximum number of concurrent logins with one token. A further login ends the token's oldest login."""
CONCURRENT_PAGES_MAX = 4
"""The maximum number of pages that are built concurrently, so that pages do not delay lease renewals.

Actions are exempt from this limit.
"""
CONCURRENT_SEARCHES_MAX = 2
"""The maximum number of concurrent searches. Searches can take seconds, so they queue separately from other pages."""
REASON_BYTES_MAX = 1_024

PAGES = {
    "/": pages.now,
    "/cleanups": pages.cleanups,
    "/history": history.history,
    "/r/{ns}": pages.resource,
    "/r/{ns}/{name:.+}": pages.resource,
    "/resources": browsing.resources,
    "/namespaces": browsing.namespaces,
    "/namespaces/{ns}": browsing.namespace,
    "/handlers": pages.handlers,
    "/holders": pages.holders,
    "/cluster": pages.cluster,
    "/events": pages.events,
}
"""The function that fetches each page's data, by URL path. The function's name is also the name of its template."""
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
    StatusCode.INTERNAL: (500, "Internal error: this is a bug in GarbageTruck"),
    StatusCode.UNAVAILABLE: (503, "The cluster cannot answer now"),
}
"""The HTTP status and the title of the error page for each gRPC status code."""
HOST = re.compile(r"(?:\[([0-9a-f:.]+)\]|([a-z0-9_.-]+?)\.?)(?::[0-9]{1,5})?")
OWN_PATH = re.compile(r"/(?![/\\])[!-~]*")
"""Matches a URL path on this site. A redirect after a login must match it, so that it cannot lead to another site."""
PROXY_HEADERS = ("Forwarded", "X-Forwarded-For", "X-Real-IP", "Via")
LOGGED_FIELDS = ("ns", "name", "holder", "handler", "member", "duration")
FORM_FIELDS = ("reason", "seen", "forecast", "allow_more", "request_id")
"""The fields that an action's confirmation form sets itself.

Values for them in a link's URL are dropped, so that a link cannot prefill them.
"""

_log = structlog.get_logger(__name__)


class Login(NamedTuple):
    """A logged-in browser's access token, and the monotonic time at which the login expires."""

    token: str
    ends_s: float


class Console:
    """The web console's request handlers and its table of logins. All methods run on the node's main event loop."""

    def __init__(
        self, invoke: Invoke, status: Callable[[], NodeStatus], curves: Curves, hosts: Sequence[str], *, needs_tls: bool
    ) -> None:
        self._invoke = invoke
        self._status = status
        self._curves = curves
        self._hosts = {"localhost", *(each.lower().removesuffix(".") for each in hosts)}
        self._needs_tls = needs_tls
        self._logins: dict[str, Login] = {}
        self._rendering = asyncio.Semaphore(CONCURRENT_PAGES_MAX)
        self._searching = asyncio.Semaphore(CONCURRENT_SEARCHES_MAX)

    def build_routes(self) -> list[web.RouteDef]:
        action = f"/do/{{action:{'|'.join(ACTIONS)}}}"
        return [
            *(
                web.get(path, self._with_security_checks(partial(self._handle_page, page)))
                for path, page in PAGES.items()
            ),
            *(web.get(f"/static/{name}", partial(_handle_static_file, name)) for name in STATIC),
            *(method(action, self._with_security_checks(self._handle_action)) for method in (web.get, web.post)),
            *(method("/login", self._with_security_checks(self._handle_login)) for method in (web.get, web.post)),
            web.post("/logout", self._with_security_checks(self._handle_logout)),
        ]

    def _with_security_checks(self, view: View) -> Handler:
        """Wrap a view in a handler that runs the security checks, looks up the login, and shows API errors as pages."""

        async def handle_request(request: web.Request) -> web.Response:
            self._check_request(request)
            login = self._logins.get(request.cookies.get(self._cookie_name(), ""))
            token = ""
            if login and login.ends_s > time.monotonic() and is_tls_or_loopback(request):
                token = login.token
            visit = Visit(self._invoke, self._curves, token, await _parse_request_fields(request))
            try:
                return await view(request, visit)
            except CallError as error:
                if error.answer.code is StatusCode.UNAUTHENTICATED:
                    return self._render_login_form(request, visit, 401)
                code, title = FAILURES.get(error.answer.code, (409, "The cluster refused the request"))
                if error.answer.reason == "OUTCOME_UNKNOWN":
                    code = 503
                    title = "The outcome is unknown: check whether the action took effect before you repeat it"
                return self._render_page(request, visit, "message", code, title=title, lines=[error.message])

        return handle_request

    def check_host(self, request: web.Request) -> None:
        """Reject a request with an unknown DNS name in its `Host` header."""
        host = _parse_host_header(request)
        if host not in self._hosts and _parse_ip_address(host) is None:
            raise web.HTTPMisdirectedRequest(
                text="This host name is not allowed. Add it to the setting console.hosts.\n"
            )

    def _check_request(self, request: web.Request) -> None:
        """Reject a request with an unknown `Host`, or a POST from another site.

        Redirect to HTTPS if TLS is configured.
        """
        self.check_host(request)
        if self._needs_tls and not request.secure:
            raise web.HTTPSeeOther(f"https://{request.host}{request.rel_url}")
        if request.method == "POST" and not _is_same_origin(request):
            raise web.HTTPForbidden(text="Only the console's own pages may send this form. Scripts use the API.\n")

    def _render_page(
        self, request: web.Request, visit: Visit, page: str, code: int = 200, /, **variables: Any
    ) -> web.Response:
        variables |= {"page": page, "visit": visit, "node": self._status(), "now_ms": time.time_ns() // 1_000_000}
        is_search = page in ("resources", "history") and _is_search(request, visit)
        # A live page reloads itself periodically. Searches are too expensive for that.
        is_live = request.method == "GET" and request.path != "/login" and page != "confirm" and not is_search
        template = get_template_environment().get_template(f"{page}.html")
        text = template.render(
            variables, is_live=is_live, offers=OFFERS, read_only=_get_read_only_reason(request, visit)
        )
        return web.Response(status=code, text=text, content_type="text/html", headers=HEADERS)

    async def _handle_page(
        self, page: Callable[[Visit], Awaitable[Context]], request: web.Request, visit: Visit
    ) -> web.Response:
        await self._identify_visitor(visit)
        semaphore = self._searching if _is_search(request, visit) else self._rendering
        async with semaphore:
            variables = await page(visit)
            code = 400 if "problem" in variables else 200
            return self._render_page(request, visit, page.__name__, code, **variables)

    async def _handle_action(self, request: web.Request, visit: Visit) -> web.Response:
        """Show an action's confirmation form, or run the action if the form was submitted.

        The action runs only if what the form showed is still current.
        """
        await self._identify_visitor(visit)
        if why := _get_read_only_reason(request, visit):
            return self._render_page(
                request, visit, "message", 403, title="This console is read-only for you", lines=[why]
            )
        visit.consistency = header_pb2.READ_CONSISTENCY_LINEARIZABLE
        name = request.match_info["action"]
        reason = visit.get("reason")
        plan = await ACTIONS[name](visit)
        is_confirmed = request.method == "POST" and bool(visit.get("request_id"))
        has_grown = is_confirmed and _deletes_more_than_shown(plan, visit)
        if not is_confirmed:
            code = 200
            problem = ""
            reason = ""
        elif visit.get("seen").split() != plan.seen.split():  # Ignore whitespace: browsers change line endings.
            code = 409
            problem = "The state changed after the page was loaded, so nothing was done. Check it, and confirm again."
        elif has_grown:
            code = 409
            problem = "More would be deleted than the page has shown, so nothing was done. Check it, and confirm again."
        elif (plan.needs_reason and not reason.strip()) or len(reason.encode()) > REASON_BYTES_MAX:
            code = 400
            problem = f"Give a reason, of at most {REASON_BYTES_MAX:,} bytes."
        else:
            result = await plan.run()
            log_fields = {key: visit.get(key) for key in LOGGED_FIELDS if visit.get(key)}
            log_fields |= {"grant": visit.who.grant.name, "reason": reason, "result": result.summary}
            _log.info("console_action", action=name, peer=request.remote, **log_fields)
            code = HTTPStatus.CONFLICT if result.failures else HTTPStatus.OK
            return self._render_page(
                request, visit, "message", code, title=result.summary, lines=result.failures, back=plan.back
            )
        hidden = [each for each in visit.fields if each[0] not in (*FORM_FIELDS, "action")]
        hidden += [
            ("seen", plan.seen),
            ("forecast", plan.forecast.summarize()),
            ("request_id", secrets.token_hex(16)),
        ]
        return self._render_page(
            request,
            visit,
            "confirm",
            code,
            plan=plan,
            hidden=hidden,
            problem=problem,
            reason=reason,
            has_grown=has_grown,
        )

    # -- Logins --------------------------------------------------------------------------------------------------------

    async def _identify_visitor(self, visit: Visit) -> None:
        """Set `visit.who` to the visitor's identity. If the API rejects the token, end all logins that use it.

        If access control is enforced, a visitor without a token is rejected without calling the API. The API would
        count that call as refused, which could trigger an alert.
        """
        access = self._status().access
        if access is not None and access.mode == "enforce" and not visit.token:
            raise from_reason("UNAUTHENTICATED", "log in first")
        try:
            visit.who = await visit.call("AccessService.WhoAmI")
        except CallError as error:
            if error.answer.code is StatusCode.UNAUTHENTICATED:
                self._logins = {key: each for key, each in self._logins.items() if each.token != visit.token}
            raise

    def _cookie_name(self) -> str:
        """Return the name of the login cookie.

        It contains the node id, because browsers share cookies between a host's ports.
        """
        return f"garbagetruck-{self._status().node_id.encode().hex()}"

    def _render_login_form(self, request: web.Request, visit: Visit, code: int) -> web.Response:
        then = visit.get("then") if request.path == "/login" else str(request.rel_url)
        return self._render_page(request, visit, "login", code, then=then, is_private=is_tls_or_loopback(request))

    async def _handle_login(self, request: web.Request, visit: Visit) -> web.Response:
        """Show the login form, or validate the submitted token and set the login cookie."""
        if not is_tls_or_loopback(request):
            return self._render_login_form(request, visit, 403)
        if request.method != "POST":
            return self._render_login_form(request, visit, 200)
        visit.token = visit.get("token").strip()
        identity = await visit.call("AccessService.WhoAmI")
        if not identity.grant.name:
            return self._render_login_form(request, visit, 401)
        now_s = time.monotonic()
        key = secrets.token_urlsafe(32)
        self._logins = {key: each for key, each in self._logins.items() if each.ends_s > now_s}
        self._logins[key] = Login(visit.token, now_s + LOGIN_S_MAX)
        keys_of_token = [key for key, each in self._logins.items() if each.token == visit.token]
        for oldest in keys_of_token[:-LOGINS_PER_TOKEN_MAX]:
            del self._logins[oldest]
        next_path = visit.get("then")
        response = _redirect(next_path if OWN_PATH.fullmatch(next_path) else "/")
        # Some browsers reject a cookie with the Secure attribute from http://localhost.
        secure = request.secure or not _is_local_browser(request)
        response.set_cookie(
            self._cookie_name(), key, max_age=LOGIN_S_MAX, httponly=True, secure=secure, samesite="Strict"
        )
        return response

    async def _handle_logout(self, request: web.Request, _: Visit) -> web.Response:
        self._logins.pop(request.cookies.get(self._cookie_name(), ""), None)
        response = _redirect("/login")
        response.del_cookie(self._cookie_name())
        return response


def _is_search(request: web.Request, visit: Visit) -> bool:
    """Return True if the request is for the history page or has a search text. Such requests can take seconds."""
    return request.path == "/history" or bool(visit.get("q"))


def _redirect(path: str) -> web.Response:
    return web.Response(status=HTTPStatus.SEE_OTHER, headers=HEADERS | {"Location": path})


async def _handle_static_file(name: str, _: web.Request) -> web.Response:
    return web.Response(
        text=_read_static_file(name), content_type=STATIC[name], headers=HEADERS | {"Cache-Control": "max-age=300"}
    )


@cache
def _read_static_file(name: str) -> str:
    return (FOLDER / "static" / name).read_text(encoding="utf-8")


async def _parse_request_fields(request: web.Request) -> list[tuple[str, str]]:
    """Return the parameters from the URL path, followed by those from a POST's form or from a GET's query string."""
    try:
        sent = (await request.read()).decode() if request.method == "POST" else request.rel_url.raw_query_string
        # Invalid UTF-8 in the URL arrives as surrogate characters, so encoding the text rejects it with a ValueError.
        (request.path + sent).encode()
        return [*request.match_info.items(), *parse_qsl(sent, errors="strict", max_num_fields=2 * ROWS_MAX)]
    except ValueError as error:
        raise web.HTTPBadRequest(text="The request is not UTF-8, or has too many fields.\n") from error


def _parse_host_header(request: web.Request) -> str:
    """Return the lowercase host name or IP address from the `Host` header, or "" if it is missing or malformed."""
    found = HOST.fullmatch(request.headers.get("Host", "").lower())
    return (found[1] or found[2]) if found else ""


def _parse_ip_address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
    try:
        return ipaddress.ip_address(text.removeprefix("::ffff:"))
    except ValueError:
        return None


def _is_loopback(text: str | None) -> bool:
    address = _parse_ip_address(text or "")
    return text == "localhost" if address is None else address.is_loopback


def is_tls_or_loopback(request: web.Request) -> bool:
    """Return True if the connection uses TLS or loopback, so that it cannot be read on the network."""
    return request.secure or _is_loopback(request.remote)


def _is_local_browser(request: web.Request) -> bool:
    """Return True if the browser runs on this machine or connects through a tunnel. Proxied requests do not count."""
    is_proxied = any(each in request.headers for each in PROXY_HEADERS)
    return _is_loopback(request.remote) and _is_loopback(_parse_host_header(request)) and not is_proxied


def _is_same_origin(request: web.Request) -> bool:
    """Return True if the browser's headers show that the request was not sent by another website."""
    if site := request.headers.get("Sec-Fetch-Site"):
        return site in ("same-origin", "none")
    return request.headers.get("Origin") in (f"{request.scheme}://{request.host}", f"https://{request.host}")


def _deletes_more_than_shown(plan: Plan, visit: Visit) -> bool:
    """In a busy cluster the number never stops growing, so the operator can allow that after the first refusal."""
    return plan.forecast.exceeds(visit.get("forecast")) and not visit.get("allow_more")


def _get_read_only_reason(request: web.Request, visit: Visit) -> str:
    """Return the reason why this visitor cannot run actions, or "" if the visitor may try.

    The API still checks each action.
    """
    if visit.who is None:
        return "You are not logged in."
    if visit.who.grant.name:
        return "" if "operate" in visit.who.grant.verbs else "Actions need the role operator or admin."
    if _is_local_browser(request):
        return ""
    if visit.who.mode == "off":
        return "While access.mode is off, actions work only from the node's own machine (loopback)."
    return "Log in to act."
