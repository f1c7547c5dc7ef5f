"""A service that holds ever more files, and lets others run out, until its input ends.

It fails if a call fails, a lease is lost, or a file goes before its lease.
"""

import itertools
import select
import sys
import time
from contextlib import ExitStack
from pathlib import Path

import garbagetruck

TIMER_TTL_S = 3


def main():
    held, timers = [], {}
    with garbagetruck.connect_sync(timeout=60) as truck, ExitStack() as blocks:
        for number in itertools.count():
            held.append(blocks.enter_context(truck.temp_file("/srv/uploads")).path)
            timed = Path(f"/srv/uploads/timer-{number}")
            timed.touch()
            timers[timed] = time.monotonic() + TIMER_TTL_S
            truck.acquire(timed.name, holder="app", ttl=TIMER_TTL_S, cleanup=f"file:path={timed.name}")
            assert [path for path, end_s in timers.items() if not path.exists() and time.monotonic() < end_s] == []
            if not number:
                print("running", flush=True)
            if select.select([sys.stdin], [], [], 0.2)[0]:
                break
        deadline_s = time.monotonic() + 120
        while any(path.exists() for path in timers):
            assert time.monotonic() < deadline_s, "files stay after their leases"
            time.sleep(0.2)
        assert [path for path in held if not path.exists()] == []
        assert {str(path) for path in held} <= {lease.resource for lease in truck.list_leases()}
    print(f"{len(held)} leases were kept, and {len(timers)} ran out")


if __name__ == "__main__":
    main()
