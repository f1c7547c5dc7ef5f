"""FastAPI runs plain jobs and generators in its threads, and the others on its loop."""

from fastapi import FastAPI
from fastapi.concurrency import run_in_threadpool
from fastapi.responses import StreamingResponse

from tests.hosts.apps import jobs

application = FastAPI()


@application.get("/{order}")
async def serve(order: str):
    if order.endswith("stream"):
        return StreamingResponse(jobs.stream(jobs.Entry(order)))
    if order.endswith("stream_async"):
        return StreamingResponse(jobs.stream_async(jobs.Entry(order)))
    return await (jobs.run_async(order) if order.endswith("_async") else run_in_threadpool(jobs.run, order))


jobs.prepare()
