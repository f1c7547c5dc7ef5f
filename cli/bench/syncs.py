"""The last rows of the scenario `temp-file`: what the sync before a keep costs, for a small file and for a tree.

Each round writes the same content twice. It keeps one copy, and only syncs the other.
"""

import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import garbagetruck
from garbagetruck.cli.bench.load import Cost, Row, Run, Samples
from garbagetruck.cli.bench.subject import new_id
from garbagetruck.client.durability import make_durable

CONTENT = b"garbage\n" * 128
TREE_FILES = 10_000
FILES_PER_FOLDER = 100
FILE_ROUNDS = 100
TREE_ROUNDS = 5


def measure_syncs(truck: garbagetruck.SyncTruck, root: Path, run: Run) -> list[Row]:
    """Return a row for one file, and one for a tree. --operations sets the size of the tree."""
    return [
        _measure(truck, root, run, 1, min(run.operations or FILE_ROUNDS, FILE_ROUNDS)),
        _measure(truck, root, run, run.operations or TREE_FILES, TREE_ROUNDS),
    ]


def _measure(truck: garbagetruck.SyncTruck, root: Path, run: Run, files: int, rounds: int) -> Row:
    writes, keeps, syncs = Samples(), Samples(), Samples()
    for _ in range(rounds):
        kept, synced = root / new_id(), root / new_id()
        _time(partial(_write, kept, files), writes)
        with truck.use(kept) as thing:
            _time(thing.keep, keeps)
        _time(partial(_write, synced, files), writes)
        _time(partial(make_durable, synced), syncs)
    return run.make_row(keeps, rounds, Cost(sum(keeps.latencies_ns))) | {
        "kept_files": files,
        "write_p50_ms": writes.percentile_ms(0.50),
        "sync_p50_ms": syncs.percentile_ms(0.50),
        "sync_p99_ms": syncs.percentile_ms(0.99),
    }


def _write(thing: Path, files: int) -> None:
    if files == 1:
        thing.write_bytes(CONTENT)
        return
    for number in range(files):
        folder = thing / str(number // FILES_PER_FOLDER)
        if number % FILES_PER_FOLDER == 0:
            folder.mkdir(parents=True)
        (folder / str(number)).write_bytes(CONTENT)


def _time(work: Callable[[], object], samples: Samples) -> None:
    began_ns = time.perf_counter_ns()
    work()
    samples.latencies_ns.append(time.perf_counter_ns() - began_ns)
