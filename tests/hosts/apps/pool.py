"""A pool of `multiprocessing`, which takes its orders from a list in Redis. The argument is the start method."""

import gc
import multiprocessing
import os
import sys

from tests.hosts.apps import jobs

if __name__ == "__main__":
    from redis import Redis

    jobs.prepare()
    queue = Redis.from_url(os.environ["REDIS_URL"])
    with multiprocessing.get_context(sys.argv[1]).Pool(2, maxtasksperchild=int(sys.argv[2])) as pool:
        while True:
            if taken := queue.blpop("orders", timeout=1):
                pool.apply_async(jobs.run, [taken[1].decode()])
else:
    gc.freeze()
