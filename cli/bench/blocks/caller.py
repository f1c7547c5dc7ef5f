"""One calling process of the scenarios `block`, `scratch` and `upload`.

The Python of another checkout runs this file's text. It may therefore import only the standard library, and use only
what GarbageTruck 0.8 offers its users.

The process prints `ready` and a version. Each line of its standard input is then a schedule, as JSON. For each
operation it prints `[due_ns, began_ns, ended_ns, path]`, and after the schedule `null`. Times are values of
`time.perf_counter_ns`, which all processes of a machine share. A failed operation ends the process.
"""

import json
import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from itertools import repeat
from pathlib import Path

import garbagetruck

CONTENT = b"garbage\n" * 128
NAMESPACE = "bench"

Operation = Callable[[], Path]
"""A function that runs one block or upload, and returns the path of its temporary file."""


def run_block(truck: garbagetruck.SyncTruck) -> Path:
    with truck.temp_file() as temporary:
        temporary.path.write_bytes(CONTENT)
        return temporary.path


def run_scratch(truck: garbagetruck.SyncTruck) -> Path:
    with truck.temp_file(fallback=True) as temporary:
        if temporary.lease is None:
            raise RuntimeError("a block has fallen back, so the cluster would not clean up after it")
        temporary.path.write_bytes(CONTENT)
        return temporary.path


def run_upload(truck: garbagetruck.SyncTruck) -> Path:
    """Be the sender of a file, and then the receiver of its ticket."""
    with truck.temp_file(suffix=".jpg") as sent:
        sent.path.write_bytes(CONTENT)
        ticket = sent.hand_over("7d")
    with truck.use(ticket) as received:
        received.path.read_bytes()
        received.end_ticket()
        return received.path


def follow_schedules(operation: Operation, version: str) -> None:
    """Follow each schedule on the standard input, until that is closed."""
    _say(f"ready {version}")
    for line in sys.stdin:
        follow_schedule(operation, **json.loads(line))
        _say("null")


def follow_schedule(operation: Operation, times_ns: Sequence[int] | None, until_ns: int) -> None:
    """Begin an operation at each time, or as soon as the previous one has ended. Begin none after `until_ns`.

    Without times, never pause.
    """
    for due_ns in repeat(None) if times_ns is None else times_ns:
        if due_ns is not None:
            time.sleep(max(0, due_ns - time.perf_counter_ns()) / 1e9)
        began_ns = time.perf_counter_ns()
        if began_ns > until_ns:
            return
        path = operation()
        _say(json.dumps([due_ns or began_ns, began_ns, time.perf_counter_ns(), str(path)]))


def _say(line: str) -> None:
    print(line, flush=True)  # noqa: T201


def main(scenario: str, endpoints: str) -> None:
    with garbagetruck.connect_sync(endpoints, namespace=NAMESPACE) as truck:
        operation = partial({"block": run_block, "scratch": run_scratch, "upload": run_upload}[scenario], truck)
        follow_schedules(operation, garbagetruck.__version__)


if __name__ == "__main__":
    main(*sys.argv[1:])
