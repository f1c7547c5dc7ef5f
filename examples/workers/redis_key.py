"""A worker that deletes Redis keys. Usage: python redis_key.py HANDLER REDIS_URL

The worker cannot tell a key from a later one of the same name, so never reuse a name.
"""

import asyncio
import signal
import sys
from contextlib import suppress

from redis.asyncio import Redis

import garbagetruck

PREFIX = "carts:"
"""A lease can name any path, so this prefix limits which keys the worker deletes."""


async def main(handler: str, url: str) -> None:
    async with garbagetruck.connect() as truck, Redis.from_url(url) as redis:

        async def delete(task: garbagetruck.Task) -> object:
            return await redis.unlink(PREFIX + task.path) > 0  # False means that nothing was there

        worker = asyncio.create_task(truck.work(handler, delete))
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, worker.cancel)
        with suppress(asyncio.CancelledError):
            await worker


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], sys.argv[2]))
