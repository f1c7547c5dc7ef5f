"""The demo's command line: it runs the scenario and prints the verdict.

The only line on stdout is a JSON object. The exit code is 0 if every orphan was reclaimed, nothing in use was deleted
and the leader was killed. Otherwise it is 1, with the reason on stderr, or 130 after an interrupt. The demo ends all
its processes, and removes its folder unless `--keep` names one.
"""

import argparse
import asyncio
import shutil
import signal
import sys
import tempfile
from pathlib import Path

from examples.upload_workflow.harness.processes import DemoError
from examples.upload_workflow.harness.scenario import Scenario
from examples.upload_workflow.harness.verdict import Verdict
from garbagetruck.client.errors import GarbageTruckError

IMAGES_DEFAULT = 88
IMAGES_MIN = 16
IMAGES_MAX = 400
EXIT_FAILED = 1
EXIT_INTERRUPTED = 130


def main() -> int:
    arguments = _arguments()
    try:
        folder = _make_folder(arguments.keep)
    except OSError as error:
        print(f"demo: {error}", file=sys.stderr)
        return EXIT_FAILED
    print(_OPENING.format(folder=folder), file=sys.stderr)
    try:
        return asyncio.run(_run(folder, arguments.images))
    except KeyboardInterrupt:  # only before the first process starts; later, signals cancel the scenario
        return EXIT_INTERRUPTED
    finally:
        if arguments.keep is None:
            shutil.rmtree(folder)


async def _run(folder: Path, images: int) -> int:
    scenario = asyncio.create_task(Scenario(folder, images).run())
    loop = asyncio.get_running_loop()
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        # A second Ctrl-C must not interrupt the shutdown, which has a time limit.
        loop.add_signal_handler(number, lambda: scenario.cancel() if not scenario.cancelling() else None)
    try:
        verdict = await scenario
    except asyncio.CancelledError:
        print("demo: interrupted; all processes were stopped", file=sys.stderr)
        return EXIT_INTERRUPTED
    except (DemoError, GarbageTruckError) as failure:
        print(f"demo: FAILED: {failure}", file=sys.stderr)
        return EXIT_FAILED
    return _report(verdict)


def _report(verdict: Verdict) -> int:
    print(
        f"\nCounted on disk, in the database and in the services' answers:\n"
        f"  {verdict.resources:4} files and rows were created\n"
        f"  {verdict.pairs:4} images had a row; {verdict.pairs_broken} of them or of their rows were left without the other\n"
        f"  {verdict.in_use:4} are in use or permanent; {verdict.in_use_deleted} of those in use were deleted\n"
        f"  {verdict.orphans:4} became orphans; {verdict.reclaimed} of them were reclaimed, half of them"
        f" within {verdict.lateness_ms_at(0.5)} ms of the end of their grace,\n"
        f"       99 in 100 within {verdict.lateness_ms_at(0.99)} ms (in real time, the {verdict.failover_ms} ms without"
        f" a leader included; seen to within {verdict.resolution_ms:.0f} ms)\n",
        file=sys.stderr,
    )
    for reason in verdict.reasons:
        print(f"demo: FAILED: {reason}", file=sys.stderr)
    sys.stderr.flush()
    print(verdict.line(), flush=True)
    return EXIT_FAILED if verdict.reasons else 0


def _make_folder(keep: Path | None) -> Path:
    if keep is None:
        return Path(tempfile.mkdtemp(prefix="garbagetruck-demo-"))
    keep.mkdir(parents=True, exist_ok=True)
    if any(keep.iterdir()):
        raise FileExistsError(f"{keep} is not empty; name a folder that does not exist yet")
    return keep.resolve()


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m examples.upload_workflow", description="GarbageTruck's demo")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="run in this folder, and keep it")
    parser.add_argument("--images", type=int, default=IMAGES_DEFAULT, help="how many pictures (%(default)s)")
    arguments = parser.parse_args()
    if not IMAGES_MIN <= arguments.images <= IMAGES_MAX:
        parser.error(f"--images must be from {IMAGES_MIN} to {IMAGES_MAX}")
    return arguments


_OPENING = """\
GarbageTruck: services lease the files and rows that they create. Each is deleted only after its last lease has ended.
This demo runs a cluster and an upload workflow, and then kills a service and the cluster's leader.
Its folder is {folder}
"""
