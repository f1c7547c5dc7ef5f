"""Makes a picture's thumbnail, and holds image, row and thumbnail until the customer publishes or discards them.

It deletes nothing: it releases its leases. If it crashes, they end when its session expires.

Settings: PORT, HOLDER, STORE (the folder of the files) and GARBAGETRUCK_ENDPOINTS.
"""

import asyncio
import os
from pathlib import Path

from aiohttp import web

import garbagetruck
from examples.upload_workflow import png
from examples.upload_workflow.pictures import (
    CALL_TIMEOUT_S,
    GRACE_S,
    SESSION_TTL_S,
    image,
    thumbnail,
    thumbnail_cleanup,
)
from garbagetruck.client import Lease, Session


class ProcessingService:
    def __init__(self, session: Session) -> None:
        self._session = session
        self._store = Path(os.environ["STORE"])
        self._open: dict[str, list[Lease]] = {}

    async def open(self, request: web.Request) -> web.Response:
        """Answer only when both leases are held, so that the caller may release its own."""
        picture = request.match_info["picture"]
        leases = [await self._session.acquire(image(picture), existing=True)]
        try:
            cleanup = thumbnail_cleanup(picture)
            leases.append(await self._session.acquire(thumbnail(picture), cleanup=cleanup, grace=GRACE_S))
            await asyncio.to_thread(self._write_thumbnail, picture)
        except BaseException:
            await self._release(leases)
            raise
        self._open[picture] = leases
        return web.json_response({"editor": self._session.holder})

    async def publish(self, request: web.Request) -> web.Response:
        """Keep the picture for good. After that it needs no lease."""
        await self._release(self._close(request), keep=True)
        return web.json_response({})

    async def discard(self, request: web.Request) -> web.Response:
        await self._release(self._close(request))
        return web.json_response({})

    async def health(self, _: web.Request) -> web.Response:
        """Report for how long the leases are safe without another heartbeat."""
        remaining_s = self._session.remaining
        return web.json_response({"leases_remaining_s": remaining_s}, status=200 if remaining_s > 0 else 503)

    def _write_thumbnail(self, picture: str) -> None:
        content = (self._store / image(picture)).read_bytes()
        (self._store / thumbnail(picture)).write_bytes(png.shrink(content))

    def _close(self, request: web.Request) -> list[Lease]:
        if leases := self._open.pop(request.match_info["picture"], None):
            return leases
        raise web.HTTPNotFound

    async def _release(self, leases: list[Lease], *, keep: bool = False) -> None:
        await asyncio.gather(*(self._session.release(lease, keep_resource=keep) for lease in leases))


async def application() -> web.Application:
    truck = await garbagetruck.connect(timeout=CALL_TIMEOUT_S)
    session = await truck.session(holder=os.environ["HOLDER"], ttl=SESSION_TTL_S, resume=True)
    service = ProcessingService(session)
    app = web.Application()
    app.router.add_put("/pictures/{picture:[0-9a-f]+}", service.open)
    app.router.add_post("/pictures/{picture}/publish", service.publish)
    app.router.add_post("/pictures/{picture}/discard", service.discard)
    app.router.add_get("/health", service.health)
    app.on_cleanup.extend([lambda _: session.close(), lambda _: truck.close()])
    return app


if __name__ == "__main__":
    web.run_app(application(), host="127.0.0.1", port=int(os.environ["PORT"]))
