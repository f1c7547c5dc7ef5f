"""Runs the clients of a scenario."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from garbagetruck.chaos.workload.clients import Client
from garbagetruck.chaos.workload.long_holder import LongHolder

Holder = Client | LongHolder


@asynccontextmanager
async def run_clients(clients: Sequence[Holder]) -> AsyncIterator[None]:
    """Run the clients in the background during the block. Afterwards, stop them and wait until they have finished."""
    async with asyncio.TaskGroup() as group:
        for client in clients:
            group.create_task(client.run(), name=f"chaos-{client.name}")
        try:
            yield
        finally:
            for client in clients:
                client.stop()
