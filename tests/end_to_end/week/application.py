"""The program in each pod. A line of its input names a job and its argument, and a line of its output answers."""

import ctypes
import os
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import garbagetruck

WRITER = """
for step in $(seq "$1"); do
    test -d "$0" || lost=1
    mkdir -p "$0" && touch "$0/$step"
    sleep 1
done
exit ${lost:-0}
"""
"""Like many tools, it creates its folder again. It then fails at its end."""


class Jobs:
    """Each method is a job, and returns its answer."""

    def __init__(self, blocks):
        self._blocks = blocks
        self._writer = None

    def begin(self, root):
        """Open a block that lasts until the program ends."""
        folder = Path(self._blocks.enter_context(garbagetruck.temp_dir(dir=root)))
        (folder / "input").write_text("needed")
        return folder

    def run(self, root):
        with garbagetruck.temp_dir(dir=root) as folder:
            Path(folder, "output").write_text("done")
        return Path(folder)

    def upload(self, ttl):
        """Hand over a file that nobody will take."""
        with garbagetruck.temp_file() as file:
            file.path.write_text("upload")
            file.hand_over(ttl)
        return file.path

    def set_timer(self, ttl):
        path = Path(os.environ["GARBAGETRUCK_DIR"], f"export-{os.getpid()}")
        with garbagetruck.connect_sync() as truck:
            truck.acquire(path.name, ttl=ttl, cleanup=f"shared:path={path}")
        path.write_text("export")
        return path

    def hold_gil(self, seconds):
        """Return the seconds that were left, if it was interrupted."""
        return ctypes.PyDLL(None).sleep(int(seconds))

    def time_out(self, seconds):
        """Leave a block while its child goes on writing for so long."""
        with suppress(subprocess.TimeoutExpired), garbagetruck.temp_dir() as folder:
            self._writer = subprocess.Popen(["sh", "-c", WRITER, folder, seconds])
            self._writer.wait(timeout=1)
        return Path(folder)

    def join_writer(self):
        return self._writer.wait()


def main():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    with ExitStack() as blocks:
        jobs = Jobs(blocks)
        for line in sys.stdin:
            name, *arguments = line.rstrip("\n").split("\t")
            print(getattr(jobs, name)(*arguments), flush=True)


if __name__ == "__main__":
    main()
