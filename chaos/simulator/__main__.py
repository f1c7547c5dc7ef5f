"""`python -m garbagetruck.chaos.simulator --seeds N --start S` runs N seeds, and reports violations.

`--world cluster`, or `programs`, runs whole clusters with programs on the real client. `--world raft` runs only the
log, which is faster and reaches more of its edge cases. Both run pysyncobj on simulated disks and connections.

Exit codes: 0 all passed, 1 a violation, 3 some were undecided because no fault had an effect.
"""

import argparse
import sys
import time
from pathlib import Path

from garbagetruck.chaos.simulator.result import RunOutcome
from garbagetruck.chaos.simulator.worlds import WORLDS, format_rerun_command, silence_logs

EXIT_PASSED = 0
EXIT_VIOLATED = 1
EXIT_UNDECIDED = 3


def main(arguments: list[str] | None = None) -> int:
    """Run the seeds that the command line selects, print each result, and return the exit code."""
    parser = argparse.ArgumentParser(prog="python -m garbagetruck.chaos.simulator", description=__doc__)
    parser.add_argument("--world", choices=WORLDS, default="cluster", help="what to simulate; default: %(default)s")
    parser.add_argument("--seeds", type=int, default=20, help="how many seeds to run")
    parser.add_argument("--start", type=int, default=1, help="the first seed")
    parser.add_argument("--faults", default="", help="the kinds of faults to inject, separated by commas; default: all")
    parser.add_argument("--history", type=Path, help="write the last seed's history to this file")
    parser.add_argument("--keep-going", action="store_true", help="continue with the next seed after a violation")
    options = parser.parse_args(arguments)
    silence_logs()
    counts = dict.fromkeys(RunOutcome, 0)
    for seed in range(options.start, options.start + options.seeds):
        started_s = time.monotonic()
        kinds = tuple(filter(None, options.faults.split(",")))
        result = WORLDS[options.world](seed, kinds)
        counts[result.verdict] += 1
        print(
            f"seed {seed} {result.verdict.value} in {time.monotonic() - started_s:.1f} s: {result.summary}", flush=True
        )
        if options.history is not None:
            options.history.write_text("\n".join(result.history) + "\n")
        if result.verdict is RunOutcome.VIOLATED:
            for violation in result.violations:
                print(f"  {violation}")
            print(f"  repeat it: {format_rerun_command(options.world, seed, options.faults)}", flush=True)
            if not options.keep_going:
                break
    print(", ".join(f"{count} {verdict.value}" for verdict, count in counts.items()))
    if counts[RunOutcome.VIOLATED]:
        return EXIT_VIOLATED
    return EXIT_UNDECIDED if counts[RunOutcome.UNDECIDED] else EXIT_PASSED


if __name__ == "__main__":
    sys.exit(main())
