"""Receives pictures, and holds each as a draft until the customer sends it on to the processing service.

Settings: PORT, HOLDER, STORE (the folder of the files), INDEX_URL, PROCESSING_URL and GARBAGETRUCK_ENDPOINTS.
"""

import asyncio
import os
import uuid
from pathlib import Path

import aiohttp
from aiohttp import web

import garbagetruck
from examples.upload_workflow.pictures import CALL_TIMEOUT_S, GRACE_S, SESSION_TTL_S, image, image_cleanups, row
from garbagetruck.client import Lease, Session


class UploadService:
    def __init__(self, session: Session, http: aiohttp.ClientSession) -> None:
        self._session = session
        self._http = http
        self._store = Path(os.environ["STORE"])
        self._index_url = os.environ["INDEX_URL"]
        self._processing_url = os.environ["PROCESSING_URL"]
        self._drafts: dict[str, Lease] = {}

    async def upload(self, request: web.Request) -> web.Response:
        """Lease first, then create: a crash in between leaves nothing behind."""
        picture, content = uuid.uuid4().hex, await request.read()
        lease = await self._session.acquire(image(picture), cleanup=image_cleanups(picture), grace=GRACE_S)
        try:
            await asyncio.to_thread((self._store / image(picture)).write_bytes, content)
            # With the token, the index can refuse a late delete that was meant for an earlier row of this name.
            entry = {"image": image(picture), "fencing_token": lease.fencing_token}
            async with self._http.put(f"{self._index_url}/{row(picture)}", json=entry) as answer:
                answer.raise_for_status()
        except BaseException:
            await self._session.release(lease)  # the cluster deletes the parts that were written
            raise
        self._drafts[picture] = lease
        return web.json_response({"picture": picture}, status=201)

    async def send(self, request: web.Request) -> web.Response:
        """Hand a draft over. The processing service takes its lease before this service releases its own."""
        picture = request.match_info["picture"]
        if picture not in self._drafts:
            raise web.HTTPNotFound
        try:
            async with self._http.put(f"{self._processing_url}/pictures/{picture}", raise_for_status=True) as answer:
                opened = await answer.json()
        except aiohttp.ClientError as error:
            raise web.HTTPServiceUnavailable(text="the picture is still a draft; send it again") from error
        if lease := self._drafts.pop(picture, None):
            await self._session.release(lease)
        return web.json_response(opened)


async def application() -> web.Application:
    truck = await garbagetruck.connect(timeout=CALL_TIMEOUT_S)
    session = await truck.session(holder=os.environ["HOLDER"], ttl=SESSION_TTL_S, resume=True)
    http = aiohttp.ClientSession()
    service = UploadService(session, http)
    app = web.Application()
    app.router.add_post("/pictures", service.upload)
    app.router.add_post("/pictures/{picture}/send", service.send)
    app.on_cleanup.extend([lambda _: http.close(), lambda _: session.close(), lambda _: truck.close()])
    return app


if __name__ == "__main__":
    web.run_app(application(), host="127.0.0.1", port=int(os.environ["PORT"]))
