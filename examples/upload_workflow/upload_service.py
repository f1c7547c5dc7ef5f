"""Receives pictures, and sends them on to the processing service. In between, the customer's ticket protects each.

Settings: PORT, STORE (the folder of the files), INDEX_URL, PROCESSING_URL and GARBAGETRUCK_ENDPOINTS.
"""

import asyncio
import os
import uuid
from collections.abc import AsyncIterator
from pathlib import Path

import aiohttp
from aiohttp import web

import garbagetruck
from examples.upload_workflow.pictures import GRACE_S, image, row
from garbagetruck import Cleanup
from garbagetruck.client import Session

SESSION = web.AppKey("session", Session)
routes = web.RouteTableDef()


@routes.post("/pictures")
async def upload(request: web.Request) -> web.Response:
    """A `temp_file` cannot include a row. So one lease names both, the row first: no row ever names a missing file."""
    picture, content = uuid.uuid4().hex, await request.read()
    cleanups = [Cleanup("index", path=row(picture)), Cleanup("pictures", path=image(picture))]
    async with (
        request.app[SESSION].lease(image(picture), cleanup=cleanups, grace=GRACE_S) as lease,
        garbagetruck.use(Path(os.environ["STORE"], image(picture))) as draft,
    ):
        await asyncio.to_thread(draft.path.write_bytes, content)
        # With the token, the index can refuse a late delete that was meant for an earlier row of this name.
        await put(os.environ["INDEX_URL"], row(picture), image=image(picture), fencing_token=lease.fencing_token)
        return web.json_response({"picture": picture, "ticket": await draft.hand_over("1d")}, status=201)


@routes.post("/pictures/{picture}/send")
async def send(request: web.Request) -> web.Response:
    """The ticket ends only if the processing service has answered. Otherwise the customer can send it again."""
    async with garbagetruck.use(await request.text()) as draft:
        answer = await put(os.environ["PROCESSING_URL"], f"pictures/{draft.path.stem}")
        await draft.end_ticket()
    return web.json_response(text=answer)


async def put(service: str, path: str, **content: object) -> str:
    try:
        async with aiohttp.request("PUT", f"{service}/{path}", json=content, raise_for_status=True) as answer:
            return await answer.text()
    except aiohttp.ClientError as error:
        raise web.HTTPServiceUnavailable(text="try again") from error


async def connect(app: web.Application) -> AsyncIterator[None]:
    async with garbagetruck.connect(fail_fast=True) as truck, truck.session() as app[SESSION]:
        yield


if __name__ == "__main__":
    application = web.Application()
    application.add_routes(routes)
    application.cleanup_ctx.append(connect)
    web.run_app(application, host="127.0.0.1", port=int(os.environ["PORT"]))
