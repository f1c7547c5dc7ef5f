"""Makes a picture's thumbnail, and holds image, row and thumbnail until the customer publishes or discards them.

It deletes nothing: it leaves its blocks. If it crashes, they end after their TTL.

Settings: PORT, NAME, STORE (the folder of the files), GARBAGETRUCK_ENDPOINTS and GARBAGETRUCK_FAIL_FAST=1.
"""

import asyncio
import os
from contextlib import AsyncExitStack
from pathlib import Path

from aiohttp import web

import garbagetruck
from examples.upload_workflow import png
from examples.upload_workflow.pictures import GRACE_S, TTL_S, image
from garbagetruck import AsyncTemporary

KEEP_TIMEOUT_S = 30

routes = web.RouteTableDef()
editing: dict[str, tuple[AsyncExitStack, AsyncTemporary, AsyncTemporary]] = {}
"""The blocks of each open picture, which last from one request to another, with its image and thumbnail."""


@routes.put("/pictures/{picture:[0-9a-f]+}")
async def edit(request: web.Request) -> web.Response:
    """Using the image protects its row, too, since they are one resource."""
    store, picture = Path(os.environ["STORE"]), request.match_info["picture"]
    async with AsyncExitStack() as blocks:
        original = await blocks.enter_async_context(garbagetruck.use(store / image(picture), ttl=TTL_S))
        thumbnail = await blocks.enter_async_context(
            garbagetruck.temp_file(store / "thumbnails", suffix=".png", ttl=TTL_S, grace=GRACE_S)
        )
        await asyncio.to_thread(lambda: thumbnail.path.write_bytes(png.shrink(original.path.read_bytes())))
        if picture not in editing:  # otherwise the request came twice, and these blocks end here
            editing[picture] = blocks.pop_all(), original, thumbnail
        *_, thumbnail = editing[picture]
    return web.json_response({"editor": os.environ["NAME"], "thumbnail": f"thumbnails/{thumbnail.path.name}"})


@routes.post("/pictures/{picture}/{choice:publish|discard}")
async def finish(request: web.Request) -> web.Response:
    if request.match_info["picture"] not in editing:
        raise web.HTTPNotFound
    blocks, original, thumbnail = editing.pop(request.match_info["picture"])
    async with blocks:
        if request.match_info["choice"] == "publish":
            await asyncio.gather(original.keep(timeout=KEEP_TIMEOUT_S), thumbnail.keep(timeout=KEEP_TIMEOUT_S))
    return web.json_response({})


@routes.get("/health")
async def health(_: web.Request) -> web.Response:
    """Report for how long the files are safe without another heartbeat."""
    remaining_s = [file.lease.remaining for *_, file in editing.values() if file.lease]
    return web.json_response({"leases_remaining_s": min(remaining_s, default=TTL_S)})


if __name__ == "__main__":
    application = web.Application()
    application.add_routes(routes)
    web.run_app(application, host="127.0.0.1", port=int(os.environ["PORT"]))
