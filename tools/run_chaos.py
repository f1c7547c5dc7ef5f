"""The long chaos run. Each part is announced, has a time limit, and runs even if earlier parts failed.

Usage: python tools/run_chaos.py [--seeds N] [--seed N] [--mutant NAME]... [--scenario NAME]... [--soak 2m] [--mass N]
    [--no-tests]

An undecided scenario has shown nothing, so it runs again. A violation is final.

Exit code 0: all passed; 1: a violation, a failed test, or a mutant survived; 3: a part stayed undecided or timed out;
130: interrupted, after all children have ended.
"""

import argparse
import json
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

GARBAGETRUCK = (sys.executable, "-c", "from garbagetruck.cli.main import main; main()")
PYTEST = (
    sys.executable,
    "-c",  # SIGTERM has to act like Ctrl-C, so that fixtures stop their clusters
    "import signal, sys, pytest; signal.signal(signal.SIGTERM, signal.default_int_handler); sys.exit(pytest.main())",
)
JOBS = "2"
LOGS_PER_CLUSTER = 7
"""Raft seeds for each cluster seed. One takes a fifth of the time, and the bugs that they find are rarer."""
SOAK = "soak"
MASS = "mass-expiry-leader-dies"
MASS_BYTES_EACH = 3 * 3 * 1_024
"""Three nodes, each with twice the memory for a lease and its resource that docs/reference/measurements.md gives."""
PASSED, VIOLATED, UNDECIDED, INTERRUPTED = 0, 1, 3, 130
VERDICTS = {PASSED: "passed", VIOLATED: "VIOLATED", UNDECIDED: "undecided"}

SCENARIO_TRIES = 3
SIMULATION_S_MAX = 3_600.0
TESTS_S_MAX = 10_800.0
"""One at a time, they take about two hours on two cores."""
MUTANTS_S_MAX = 3_600.0
SCENARIO_S_MAX = 1_800.0
"""The limit for one scenario with its defaults. Beside other work, the longest takes several minutes."""
MASS_S_MAX = 3_600.0
ENDING_S_MAX = 60.0
"""How long a part may take to end what it has started, when its time is over."""


@dataclass(frozen=True)
class Part:
    """One command of the run, what it shows, and how long it may take."""

    name: str
    arguments: Sequence[str]
    s_max: float
    program: Sequence[str] = (*GARBAGETRUCK, "chaos")
    tries: int = 1
    """How often it may end undecided."""


@dataclass(frozen=True)
class Done:
    part: Part
    code: int
    said: str
    seconds: float


def parts_of(chosen: argparse.Namespace) -> list[Part]:
    logs = chosen.seeds * LOGS_PER_CLUSTER
    drawn = ["--start", str(chosen.seed), "--jobs", JOBS]
    seed = ["--seed", str(chosen.seed)]
    parts = [
        Part(
            f"{chosen.seeds} simulated clusters", ["simulate", "--seeds", str(chosen.seeds), *drawn], SIMULATION_S_MAX
        ),
        Part(f"{logs} simulated logs", ["simulate", "--world", "raft", "--seeds", str(logs), *drawn], SIMULATION_S_MAX),
        Part(
            f"mutants: {', '.join(chosen.mutant) or 'all'}",
            ["mutants", *chosen.mutant, "--jobs", JOBS],
            MUTANTS_S_MAX,
        ),
        *(
            Part(f"scenario {name}", ["run", name, *seed], SCENARIO_S_MAX, tries=SCENARIO_TRIES)
            for name in chosen.scenario or scenarios()
        ),
        Part(
            f"soak of {chosen.soak}", ["run", SOAK, "--duration", chosen.soak, *seed], MASS_S_MAX, tries=SCENARIO_TRIES
        ),
    ]
    if not chosen.no_tests:
        parts.append(
            Part(
                "the long and the randomized tests", ["-m", "(long or randomized) and not deploy"], TESTS_S_MAX, PYTEST
            )
        )
    if chosen.mass:
        parts.append(
            Part(
                f"{chosen.mass} leases end at once",
                ["run", MASS, "--size", str(chosen.mass), *seed],
                MASS_S_MAX,
                tries=SCENARIO_TRIES,
            )
        )
    return parts


def scenarios() -> list[str]:
    """List all scenarios except the soak."""
    listed = subprocess.run([*GARBAGETRUCK, "chaos", "list", "-o", "json"], check=True, capture_output=True, text=True)
    return [each["scenario"] for each in json.loads(listed.stdout) if each["scenario"] != SOAK]


def free_bytes() -> int | None:
    """Memory that can be had without swapping; None where the system does not say."""
    try:
        lines = Path("/proc/meminfo").read_text(encoding="utf-8").splitlines()
    except OSError:
        return None
    return next((int(line.split()[1]) * 1_024 for line in lines if line.startswith("MemAvailable:")), None)


def run(part: Part) -> Done:
    """Run a part until it is decided, has used its tries, or times out."""
    began_s = time.monotonic()
    tried, (code, said) = 1, run_once(part)
    while said == VERDICTS[UNDECIDED] and tried < part.tries:
        tried, (code, said) = tried + 1, run_once(part)
    return Done(part, code, said if tried == 1 else f"{said} at try {tried}", time.monotonic() - began_s)


def run_once(part: Part) -> tuple[int, str]:
    """Return the exit code and the verdict in words."""
    with subprocess.Popen([*part.program, *part.arguments]) as process:
        try:
            code = process.wait(part.s_max)
            said = VERDICTS.get(code, f"failed with exit code {code}")
        except subprocess.TimeoutExpired:
            end(process)
            code, said = UNDECIDED, f"undecided: not done after {part.s_max / 60:.0f} minutes"
        except KeyboardInterrupt:
            # The child got the same Ctrl-C, and stops its own children.
            end(process)
            raise
    return code, said


def end(process: subprocess.Popen[bytes]) -> None:
    """Interrupt the process, and kill it if that does not help."""
    process.terminate()
    try:
        process.wait(ENDING_S_MAX)
    except subprocess.TimeoutExpired:
        process.kill()
        process.wait()


def worst(codes: Sequence[int]) -> int:
    failed = [code for code in codes if code not in VERDICTS]
    return VIOLATED if VIOLATED in codes else failed[0] if failed else UNDECIDED if UNDECIDED in codes else PASSED


def say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description="The long chaos run.")
    parser.add_argument(
        "--seeds",
        type=int,
        default=300,
        help=f"simulated clusters, and {LOGS_PER_CLUSTER} times as many logs",
    )
    parser.add_argument("--seed", type=int, default=1, help="the first of them, and that of every scenario")
    parser.add_argument("--mutant", action="append", default=[], help="default: all")
    parser.add_argument("--scenario", action="append", default=[], help=f"default: all but {SOAK}")
    parser.add_argument("--soak", default="2m", help="how long")
    parser.add_argument("--mass", type=int, default=1_000_000, help="leases that end at once; 0: none")
    parser.add_argument("--no-tests", action="store_true", help="leave out the long and the randomized tests")
    chosen = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # what was started is ended then, too
    available = free_bytes()
    if available is not None and available < chosen.mass * MASS_BYTES_EACH:
        wanted, there = chosen.mass * MASS_BYTES_EACH >> 20, available >> 20
        say(
            f"{chosen.mass} leases want {wanted} MiB of memory, and {there} MiB are free: {MASS} runs with its own number only"
        )
        chosen.mass = 0
    parts = parts_of(chosen)
    done: list[Done] = []
    try:
        for number, part in enumerate(parts, start=1):
            say(f"\n=== {number} of {len(parts)}: {part.name}; {part.s_max / 60:.0f} minutes at most")
            done.append(run(part))
            say(f"=== {part.name}: {done[-1].said} in {done[-1].seconds:.0f} s")
    except KeyboardInterrupt:
        say("\ninterrupted")
        return INTERRUPTED
    finally:
        say(f"\n=== {len(done)} of {len(parts)} parts in {sum(each.seconds for each in done) / 60:.0f} minutes")
        for each in done:
            say(f"{each.seconds:7.0f} s  {each.said:<10}  {each.part.name}")
    return worst([each.code for each in done])


if __name__ == "__main__":
    sys.exit(main())
