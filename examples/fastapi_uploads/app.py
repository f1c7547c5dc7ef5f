"""An upload service that leaves deleting to GarbageTruck. An upload that nobody confirms goes after an hour.

Each upload is a row and a file. The row's state alone decides whether both stay: see `keep_if` in handlers.toml.
"""

import asyncio
import hashlib
import logging
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any
from uuid import UUID, uuid4

import anyio
from fastapi import Depends, FastAPI, HTTPException, Request
from fastapi.responses import FileResponse, JSONResponse
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncEngine, create_async_engine

import garbagetruck

UPLOAD_BYTES_MAX = 100 * 1024 * 1024
SILENCE_S_MAX = 60.0
JOBS_EVERY_S = 2.0

logger = logging.getLogger(__name__)


@dataclass
class Service:
    truck: garbagetruck.Truck
    database: AsyncEngine
    folder: Path

    @asynccontextmanager
    async def lease(self, upload_id: UUID, *, unkeep: bool = False) -> AsyncIterator[garbagetruck.Lease]:
        """Protect an upload while the block runs, and for an hour after it ends or this process dies."""
        row = garbagetruck.Cleanup("app", statement="upload", id=str(upload_id))
        file = garbagetruck.Cleanup("file", path=str(upload_id))
        async with (
            self.truck.session(ttl="30s") as session,
            session.lease(f"uploads/{upload_id}", cleanup=[row, file], grace="1h", unkeep=unkeep) as lease,
        ):
            yield lease

    async def sql(self, statement: str, **values: object) -> list[dict[str, Any]]:
        """Run and commit one statement, and return its rows."""
        async with self.database.begin() as connection:
            result = await connection.execute(text(statement), {name: str(each) for name, each in values.items()})
            return [dict(row) for row in result.mappings()] if result.returns_rows else []

    async def find(self, upload_id: UUID) -> dict[str, Any]:
        rows = await self.sql("SELECT * FROM uploads WHERE id = :id AND state <> 'deleted'", id=upload_id)
        if not rows:
            raise HTTPException(404, "There is no such upload. It may have expired.")
        return rows[0]

    async def run_jobs(self) -> None:
        """The table is the queue, so a job that a crash, a shutdown or an outage interrupts runs again."""
        while True:
            try:
                for row in await self.sql("SELECT id FROM uploads WHERE state = 'confirmed' AND sha256 IS NULL"):
                    await self.run_job(row["id"])
            except Exception:
                logger.exception("The jobs could not be read")
            await asyncio.sleep(JOBS_EVERY_S)

    async def run_job(self, upload_id: UUID) -> None:
        try:
            async with self.lease(upload_id):  # the file stays even if its owner deletes the upload meanwhile
                sha256 = await checksum(self.folder / str(upload_id))
                await self.sql("UPDATE uploads SET sha256 = :sha256 WHERE id = :id", id=upload_id, sha256=sha256)
        except Exception:
            logger.exception("The job of upload %s failed, and will run again", upload_id)


async def checksum(path: Path) -> str:
    """The background job. Replace it with your own work, which must be safe to run twice, even at once."""
    with await asyncio.to_thread(path.open, "rb") as file:
        return (await asyncio.to_thread(hashlib.file_digest, file, "sha256")).hexdigest()


async def next_chunk(chunks: AsyncIterator[bytes]) -> bytes | None:
    """Return None after the last one. uvicorn would wait for a silent client for ever, and the lease with it."""
    try:
        async with asyncio.timeout(SILENCE_S_MAX):
            return await anext(chunks, None)
    except TimeoutError:
        raise HTTPException(408, "The upload has stalled.", headers={"Connection": "close"}) from None


async def write(path: Path, chunks: AsyncIterator[bytes]) -> None:
    async with await anyio.open_file(path, "wb") as file:
        while (chunk := await next_chunk(chunks)) is not None:
            if await file.tell() + len(chunk) > UPLOAD_BYTES_MAX:
                raise HTTPException(413, f"An upload may have {UPLOAD_BYTES_MAX} bytes at most.")
            await file.write(chunk)
        await file.flush()
        await asyncio.to_thread(os.fsync, file.wrapped)


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[dict[str, Service]]:
    database = create_async_engine(os.environ["DATABASE_URL"], pool_pre_ping=True)
    async with garbagetruck.connect(fail_fast=True) as truck:  # also while the cluster is down
        service = Service(truck, database, Path(os.environ["UPLOAD_FOLDER"]))
        jobs = asyncio.create_task(service.run_jobs())
        yield {"service": service}
        jobs.cancel()
        await asyncio.wait([jobs])  # a running job leaves its block before the client closes
    await database.dispose()


app = FastAPI(lifespan=lifespan)


async def service_of(request: Request) -> Any:
    return request.state.service


Uploads = Annotated[Service, Depends(service_of)]


@app.exception_handler(garbagetruck.GarbageTruckError)
async def try_again(_: Request, error: garbagetruck.GarbageTruckError) -> JSONResponse:
    logger.warning("GarbageTruck: %s", error)
    return JSONResponse({"detail": "Please try again."}, 503, headers={"Retry-After": "5"})


@app.post("/uploads", status_code=201)
async def upload(request: Request, service: Uploads) -> dict[str, UUID]:
    upload_id = uuid4()  # a retry gets a new id, and the attempt that nobody confirms expires
    async with service.truck.temp_file(service.folder) as received:  # a partial upload does not stay for the hour
        await write(received.path, request.stream())
        async with service.lease(upload_id) as lease:
            await service.sql("INSERT INTO uploads (id) VALUES (:id)", id=upload_id)
            try:
                await service.truck.renew(lease)  # proves that the cleanup did not run before the row existed
            except garbagetruck.GarbageTruckError:
                await service.sql("DELETE FROM uploads WHERE id = :id", id=upload_id)
                raise
            await anyio.Path(received).rename(service.folder / str(upload_id))
    return {"id": upload_id}


@app.post("/uploads/{upload_id}/confirm")
async def confirm(upload_id: UUID, service: Uploads) -> dict[str, Any]:
    """This commit and the cleanup contend for one row, and exactly one wins. It needs no call to the cluster."""
    await service.sql("UPDATE uploads SET state = 'confirmed' WHERE id = :id AND state = 'pending'", id=upload_id)
    return await service.find(upload_id)


@app.get("/uploads/{upload_id}")
async def download(upload_id: UUID, service: Uploads) -> FileResponse:
    if (await service.find(upload_id))["state"] != "confirmed":
        raise HTTPException(409, "Confirm the upload first.")
    return FileResponse(service.folder / str(upload_id), media_type="application/octet-stream")


@app.delete("/uploads/{upload_id}", status_code=204)
async def delete(upload_id: UUID, service: Uploads) -> None:
    await service.find(upload_id)
    async with service.lease(upload_id, unkeep=True):  # after a crash before the commit, `keep_if` keeps it again
        await service.sql("UPDATE uploads SET state = 'deleted' WHERE id = :id", id=upload_id)
