"""Makes thumbnails, and holds picture, row and thumbnail while the customer works on them.

It deletes nothing, not even its own thumbnails: it releases its leases, and the cluster deletes each resource whose
last lease has ended. If the service is killed, its leases end when its session expires.
"""

import asyncio

from aiohttp import web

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
    thumbnail,
)
from examples.upload_workflow.png import shrink
from examples.upload_workflow.services import Surroundings, run, serve
from garbagetruck.client import Lease, Session
from garbagetruck.client.errors import GarbageTruckError

CALL_TIMEOUT_S = 20.0
"""For calls to the cluster: longer than any election, so that a failover delays a call but does not fail it."""
EDITING_S = 0.4
"""How long a customer takes to decide."""


class ProcessingService:
    """Takes pictures over and works on them at once, each in a task of its own."""

    def __init__(self, around: Surroundings, journal: Journal, session: Session, tasks: asyncio.TaskGroup) -> None:
        self._around = around
        self._journal = journal
        self._session = session
        self._tasks = tasks

    async def take_over(self, request: web.Request) -> web.Response:
        """`POST /pictures/NUMBER`: answered once all leases are held, so that the caller may give back its own."""
        number = int(request.match_info["number"])
        if number >= self._around.images:
            return web.Response(status=503, text="this picture is for the next processing service")
        leases: list[Lease] = []
        try:
            for name in (image(number), thumbnail(number)):
                lease = await self._lease(name, existing=name == image(number))  # the uploader made image and row
                leases.append(lease)
        except GarbageTruckError as error:
            for lease in leases:
                await self._give_back(lease)
            return web.Response(status=503, text=error.message)
        self._tasks.create_task(self._work(number, leases))
        return web.Response(status=202)

    async def _work(self, number: int, leases: list[Lease]) -> None:
        picture = await asyncio.to_thread(path_of(self._around.folder, image(number)).read_bytes)
        small = await asyncio.to_thread(shrink, picture)
        await asyncio.to_thread(path_of(self._around.folder, thumbnail(number)).write_bytes, small)
        self._journal.note(Did.CREATED, thumbnail(number))
        await asyncio.sleep(EDITING_S)
        for lease in leases:
            match fate_of(number):
                case Fate.PUBLISHED:
                    await self._keep(lease)
                case Fate.DISCARDED:
                    await self._give_back(lease)
                case _:
                    pass  # the session keeps the lease alive
        self._journal.note(Did.FINISHED, image(number))

    async def _lease(self, name: str, *, existing: bool) -> Lease:
        lease = await self._session.acquire(name, cleanup=cleanups_of(name), grace=GRACE_S, existing=existing)
        note_life(self._journal, self._session)
        self._journal.note(Did.LEASED, name)
        return lease

    async def _give_back(self, lease: Lease) -> None:
        self._journal.note(Did.GIVING_BACK, lease.resource)
        await self._session.release(lease)
        self._journal.note(Did.GAVE_BACK, lease.resource)

    async def _keep(self, lease: Lease) -> None:
        """Make a thing permanent: it is never cleaned, whoever else still has a lease on it."""
        self._journal.note(Did.KEEPING, lease.resource)
        await self._session.release(lease, keep_resource=True)
        self._journal.note(Did.KEPT, lease.resource)


async def serve_processing(around: Surroundings, journal: Journal) -> None:
    async with (
        garbagetruck.connect(around.endpoints, timeout=CALL_TIMEOUT_S) as truck,
        truck.session(holder=around.name, ttl=SESSION_TTL_S, resume=True) as session,
        asyncio.TaskGroup() as tasks,
    ):
        tasks.create_task(keep_noting_life(journal, session))
        service = ProcessingService(around, journal, session, tasks)
        application = web.Application()
        application.router.add_post("/pictures/{number:[0-9]+}", service.take_over)
        await serve(application, around.folder, "processing")
        await asyncio.Event().wait()


if __name__ == "__main__":
    run(serve_processing)
