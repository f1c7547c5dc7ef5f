"""Time short commands of this checkout against another one: compare_startup.py OTHER_CHECKOUT [PAIRS].

Both run in turns on this interpreter, with compiled bytecode, against one node on free loopback ports. Each figure is a
median of whole processes, and each ratio the median of the pairs' ratios. The last line has this checkout's
figures as JSON.
"""

import json
import os
import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from garbagetruck.cluster.local.ports import free_base_port

HERE = Path(__file__).resolve().parent.parent
PROGRAM = [sys.executable, "-c", "import re; from garbagetruck.cli.main import main; main()"]
"""What pip's script `garbagetruck` runs."""
LINES = ("--help", "version", "lease acquire a --ttl 1m --cleanup file:path=a")
PAIRS_DEFAULT = 21


def variables(checkout: Path, port: int) -> dict[str, str]:
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "GARBAGETRUCK_"))}
    return inherited | {
        "PYTHONPATH": str(checkout),
        "PYTHONPYCACHEPREFIX": "bytecode",
        "GARBAGETRUCK_ENDPOINTS": f"127.0.0.1:{port}",
    }


@contextmanager
def one_node(folder: str) -> Iterator[int]:
    """Yields the API's port."""
    base = free_base_port(1)
    line = [*PROGRAM, "up", "--nodes", "1", "--base-port", str(base)]
    with subprocess.Popen(line, cwd=folder, env=variables(HERE, base + 1), stdout=subprocess.PIPE, text=True) as up:
        try:
            if not any(each.startswith("ready") for each in up.stdout or ()):
                sys.exit("the node did not start")
            yield base + 1
        finally:
            up.terminate()


def timed(line: str, checkout: Path, folder: str, port: int) -> tuple[float, float]:
    """Return the seconds of wall time and of CPU time."""
    before, started = resource.getrusage(resource.RUSAGE_CHILDREN), time.perf_counter()
    subprocess.run(PROGRAM + line.split(), cwd=folder, env=variables(checkout, port), capture_output=True, check=True)
    wall_s, after = time.perf_counter() - started, resource.getrusage(resource.RUSAGE_CHILDREN)
    return wall_s, after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime


def main(other: Path, pairs: int) -> None:
    rows = []
    with tempfile.TemporaryDirectory() as folder, one_node(folder) as port:
        for line in LINES:
            name = line.partition(" a ")[0]
            _warm_up, *runs = ([timed(line, each, folder, port) for each in (HERE, other)] for _ in range(pairs + 1))
            for place, clock in enumerate(("wall", "CPU")):
                ours, theirs = ([pair[side][place] for pair in runs] for side in (0, 1))
                ratio = median(one / another for one, another in zip(ours, theirs, strict=True))
                figures = f"{median(ours) * 1_000:4.0f} ms against {median(theirs) * 1_000:4.0f} ms, ratio {ratio:.2f}"
                print(f"{name:<14}{clock:<5}{figures}")
                rows.append({"command": name, "clock": clock, "took_ms": 1_000 * median(ours)})
    print(json.dumps({"figures": rows}))


if __name__ == "__main__":
    if len(sys.argv) not in {2, 3} or not Path(sys.argv[1], "garbagetruck").is_dir():
        sys.exit(__doc__)
    main(Path(sys.argv[1]).resolve(), int(sys.argv[2]) if sys.argv[2:] else PAIRS_DEFAULT)
