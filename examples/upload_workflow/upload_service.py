"""Takes customers' pictures in. Every thing is leased *before* it is made: a crash in between orphans nothing.

An image and its row are one resource with two cleanups. This service leases it, writes both, and hands it over to the
processing service. The hand-over is safe because the next holder takes its lease before this one releases its own.
"""

import asyncio
from contextlib import AsyncExitStack

import aiohttp

import garbagetruck
from examples.upload_workflow.journal import Did, Journal, keep_noting_life, note_life
from examples.upload_workflow.pictures import (
    GRACE_S,
    SESSION_TTL_S,
    Fate,
    cleanups_of,
    fate_of,
    image,
    path_of,
    row,
)
from examples.upload_workflow.png import paint
from examples.upload_workflow.services import Surroundings, address_of, run
from garbagetruck.client import Lease, Session

BETWEEN_PICTURES_S = 0.1
CALL_TIMEOUT_S = 20.0
"""For calls to the cluster: longer than any election, so that a failover delays a call but does not fail it."""
HAND_OVER_S_MAX = 60.0
HAND_OVER_PAUSE_S = 0.2


class UploadService:
    """Uploads one picture after the other. The caller owns the journal and both sessions."""

    def __init__(self, around: Surroundings, journal: Journal, session: Session, web: aiohttp.ClientSession) -> None:
        self._around = around
        self._journal = journal
        self._session = session
        self._web = web

    async def upload(self, number: int) -> None:
        lease = await self._session.acquire(image(number), cleanup=cleanups_of(image(number)), grace=GRACE_S)
        note_life(self._journal, self._session)
        self._journal.note(Did.LEASED, lease.resource)
        path = path_of(self._around.folder, image(number))
        await asyncio.to_thread(path.write_bytes, await asyncio.to_thread(paint, number))
        self._journal.note(Did.CREATED, image(number))
        await self._write_row(number, lease)
        self._journal.note(Did.CREATED, row(number))
        if fate_of(number) is Fate.DRAFT:
            return  # the session keeps the lease alive
        await self._hand_over(number)
        self._journal.note(Did.GIVING_BACK, lease.resource)
        await self._session.release(lease)
        self._journal.note(Did.GAVE_BACK, lease.resource)

    async def _write_row(self, number: int, lease: Lease) -> None:
        # The token lets the index tell this row from an earlier one of the same name, when a late delete arrives.
        content = {"image": image(number), "fencing_token": lease.fencing_token}
        address = f"{address_of(self._around.folder, 'index')}/{row(number)}"
        async with self._web.put(address, json=content) as answer:
            answer.raise_for_status()

    async def _hand_over(self, number: int) -> None:
        """Retry until a processing service takes the picture. This service keeps its lease meanwhile."""
        async with asyncio.timeout(HAND_OVER_S_MAX):
            while True:
                try:
                    address = f"{address_of(self._around.folder, 'processing')}/pictures/{number}"
                    async with self._web.post(address) as answer:
                        if answer.ok:
                            return
                except (aiohttp.ClientError, FileNotFoundError):
                    pass
                await asyncio.sleep(HAND_OVER_PAUSE_S)


async def serve_uploads(around: Surroundings, journal: Journal) -> None:
    async with AsyncExitStack() as stack:
        truck = await stack.enter_async_context(garbagetruck.connect(around.endpoints, timeout=CALL_TIMEOUT_S))
        web = await stack.enter_async_context(aiohttp.ClientSession())
        session = await stack.enter_async_context(truck.session(holder=around.name, ttl=SESSION_TTL_S, resume=True))
        tasks = await stack.enter_async_context(asyncio.TaskGroup())
        tasks.create_task(keep_noting_life(journal, session))
        service = UploadService(around, journal, session, web)
        for number in range(around.images):
            await service.upload(number)
            await asyncio.sleep(BETWEEN_PICTURES_S)
        journal.note(Did.FINISHED)


if __name__ == "__main__":
    run(serve_uploads)
