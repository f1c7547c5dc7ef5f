"""The HTTP port in front of the real API over a bare machine, and a visitor who reads pages and sends their forms."""

from contextlib import asynccontextmanager
from html.parser import HTMLParser
from urllib.parse import urlencode

import aiohttp
from yarl import URL

from garbagetruck.cluster.observe.console.visit import Visit
from garbagetruck.cluster.observe.http import HttpServer
from garbagetruck.cluster.observe.metrics import NodeMetrics
from garbagetruck.v1 import lease_pb2, namespace_pb2
from tests.unit.api.stand import stand
from tests.unit.observe.node import a_node

OWN_PAGE = {"Sec-Fetch-Site": "same-origin"}
PAGES = (
    "/",
    "/resources",
    "/cleanups",
    "/holders",
    "/namespaces",
    "/namespaces/default",
    "/handlers",
    "/cluster",
    "/events",
    "/resources",
    "/history",
)


class Page(HTMLParser):
    def __init__(self, response, body):
        super().__init__()
        self.status, self.headers, self.body = response.status, response.headers, body
        self.tags, self.text = [], ""
        self.feed(body)
        self.text = " ".join(self.text.split())

    def handle_starttag(self, tag, attrs):
        self.tags.append({"tag": tag, **dict(attrs)})

    def handle_data(self, data):
        self.text += data

    def links(self, part, attribute="href"):
        return [each[attribute] for each in self.tags if part in each.get(attribute, "")]

    def inputs(self, kind):
        return [(each["name"], each["value"]) for each in self.tags if each.get("type") == kind]


class Site:
    def __init__(self, api, **options):
        self.api, self.machine, self.facts = api, api.gateway.machine, {}
        self.metrics = NodeMetrics(self.status, self.machine)
        address = options.pop("address", ("127.0.0.1", 0))
        options |= {"invoke": api.server.invoke, "access": api.backend.access}
        self.server = HttpServer(*address, self.status, self.machine, self.metrics, **options)

    def status(self):
        return a_node(access=self.api.backend.access.status(), **self.facts)

    async def get(self, path, method="GET", **options):
        async with self.session.request(method, URL(self.url + path, encoded=True), **options) as response:
            return Page(response, await response.text())

    async def post(self, path, form, headers=OWN_PAGE, **options):
        return await self.get(path, "POST", data=form, headers=headers, **options)

    async def follow(self, path, part):
        """Open a page, and follow the first link that contains `part`."""
        return await self.get((await self.get(path)).links(part)[0])

    async def submit(self, path, action, **typed):
        """Open a page, and send its form that asks for `action`."""
        page = await self.get(path)
        assert page.links(action, "action"), page.text
        fields = {each["name"]: each["value"] for each in page.tags if each["tag"] == "input"}
        return await self.get(f"{action}?{urlencode(fields | typed)}")

    async def confirm(self, page, reason="ticket 7", **options):
        assert page.links("/do/", "action"), page.text
        return await self.post(page.links("/do/", "action")[0], [*page.inputs("hidden"), ("reason", reason)], **options)

    async def lease(self, name, *paths, release=False, token="", **fields):
        cleanups = [{"handler": "file", "parameters": {"path": each}} for each in paths or [name]]
        request = lease_pb2.AcquireRequest(
            resource=name, cleanups=cleanups, **{"holder": "h", "ttl_ms": 60_000} | fields
        )
        lease = (await self.api.server.invoke("LeaseService.Acquire", request, token=token)).lease
        if release:
            await self.api.leases.Release(lease_pb2.ReleaseRequest(namespace=lease.namespace, lease_id=lease.id))
        return lease

    def wait(self, span_ms):
        self.api.gateway.apply(at_ms=self.api.gateway.clock_ms + span_ms)

    def resource(self, name):
        return self.machine.resource("default", name)


def change_answers(monkeypatch, method, change):
    call = Visit.call

    async def changed(visit, name, **fields):
        answer = await call(visit, name, **fields)
        if name == method:
            change(answer)
        return answer

    monkeypatch.setattr(Visit, "call", changed)


async def add_namespace(site, name, token="", **settings):
    request = namespace_pb2.NamespaceServiceSetRequest(namespace=name, **settings)
    await site.api.server.invoke("NamespaceService.Set", request, token=token)


@asynccontextmanager
async def served(access=None, **options):
    async with stand(access=access) as api, aiohttp.ClientSession(cookie_jar=aiohttp.CookieJar(unsafe=True)) as session:
        site = Site(api, **options)
        site.session, site.port = session, await site.server.start()
        site.url = f"http://127.0.0.1:{site.port}"
        try:
            yield site
        finally:
            await site.server.stop()
