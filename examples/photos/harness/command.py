"""The example's command line. It ends all its processes, and removes its folder.

The exit code is 0 if every step had the expected result. Otherwise it is 1, with the reason on stderr, or 130 after an
interrupt.
"""

import argparse
import signal
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

from examples.photos.harness.programs import ExampleError, find_programs

EXIT_FAILED = 1
EXIT_INTERRUPTED = 130
INTERRUPTS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


def main() -> int:
    argparse.ArgumentParser(prog="python -m examples.photos", description="A photo service").parse_args()
    for number in INTERRUPTS:
        signal.signal(number, _interrupt)
    try:
        _run()
    except KeyboardInterrupt:
        print("photos: interrupted; all processes were stopped", file=sys.stderr)
        return EXIT_INTERRUPTED
    except ExampleError as failure:
        print(f"photos: FAILED: {failure}", file=sys.stderr)
        return EXIT_FAILED
    print("Every step had the expected result, and all processes were stopped.")
    return 0


def _run() -> None:
    programs = find_programs()
    from examples.photos.harness.servers import Servers  # it needs the packages that were just checked

    with tempfile.TemporaryDirectory(prefix="garbagetruck-photos-") as folder, ExitStack() as stack:
        try:
            print("Starting MinIO, PostgreSQL, Redis and a cluster of three nodes.", flush=True)
            servers = Servers(Path(folder), programs, stack)
            servers.start()
            servers.play_story()
        finally:
            _ignore_interrupts()


def _interrupt(*_: object) -> None:
    _ignore_interrupts()
    raise KeyboardInterrupt


def _ignore_interrupts() -> None:
    """Let nothing interrupt the shutdown, which has a time limit."""
    for number in INTERRUPTS:
        signal.signal(number, signal.SIG_IGN)
