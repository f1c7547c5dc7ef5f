"""The place where a test runs one program: its folder, its things, its processes, its gates and its ledger."""

import fcntl
import json
import os
import re
from collections import defaultdict
from contextlib import ExitStack, suppress
from itertools import count
from pathlib import Path
from uuid import uuid4

import psutil

import garbagetruck
from tests.support.applications import running
from tests.support.waiting import until

PATIENCE_S = 40
"""A call that takes longer hangs."""
LOG_LINES_MAX = 20
_VARIABLES = dict(os.environ)
"""Copied once, because pytest changes `os.environ` while other threads make sites."""


class Site(ExitStack):
    """`with` makes its folders. Afterwards its processes are gone, and an error has the end of their log."""

    def __init__(self, cluster, folder):
        super().__init__()
        self.cluster, self.folder = cluster, folder
        self.things = cluster.files / uuid4().hex
        self.variables = _VARIABLES | {
            "GARBAGETRUCK_ENDPOINTS": cluster.endpoints,
            "GARBAGETRUCK_DIR": str(self.things),
            "TMPDIR": str(folder),
        }
        self._numbers = count()
        self._gates = {}

    def __enter__(self):
        self.things.mkdir()
        self.folder.mkdir(exist_ok=True)
        (self.folder / "ledger").touch()
        self.log = self.enter_context((self.folder / "log").open("ab"))
        self.push(self._explain)
        self._gate_files = self.enter_context(ExitStack())  # they stay locked until the processes are gone
        return self

    def _explain(self, kind, error, traceback):
        if error is not None:
            lines = (self.folder / "log").read_text(errors="replace").splitlines()[-LOG_LINES_MAX:]
            error.add_note("\n".join([f"The log and the ledger are in {self.folder}. The log ends with:", *lines]))

    def start(self, *command, port=None):
        options = {"cwd": self.folder, "env": self.variables, "stdout": self.log, "stderr": self.log}
        process = self.enter_context(running(*command, port=port, **options))
        self.callback(_kill_descendants, psutil.Process(process.pid))
        return process

    # -- Things --------------------------------------------------------------------------------------------------------

    def left(self):
        return sorted(each.name for each in self.things.glob("[!.]*"))

    def until_nothing_is_left(self):
        with suppress(AssertionError):
            until(lambda: not self.left(), PATIENCE_S)
        assert not self.left(), f"these things are left: {self.left()}"

    def outlast(self, ttl_s):
        """Wait until the cluster has deleted a file whose lease begins now, and is never renewed."""
        path = self.things / uuid4().hex
        name = str(path.relative_to(self.cluster.files))
        with garbagetruck.connect_sync(self.cluster.endpoints, timeout=30) as truck:
            truck.acquire(name, ttl=ttl_s, cleanup=garbagetruck.Cleanup("file", path=name))
            path.touch()
        until(lambda: not path.exists(), ttl_s + PATIENCE_S)

    # -- Gates ---------------------------------------------------------------------------------------------------------

    def close_gate(self, name):
        """A gate is a locked file. A program waits at it in a native call, until the test opens it."""
        self._gates[name] = self._gate_files.enter_context((self.folder / name).open("w"))
        fcntl.flock(self._gates[name], fcntl.LOCK_EX)

    def is_waited_at(self, name):
        """Only a yes is certain: a long `/proc/locks` is read in pieces, and skips rows while other locks change."""
        inode = (self.folder / name).stat().st_ino
        return re.search(rf"-> FLOCK .*:{inode} ", Path("/proc/locks").read_text()) is not None

    def open_gate(self, name):
        until(lambda: self.is_waited_at(name), PATIENCE_S)  # else the native call did not last
        fcntl.flock(self._gates[name], fcntl.LOCK_UN)

    # -- The ledger ----------------------------------------------------------------------------------------------------

    def new_order(self, job):
        order = f"{next(self._numbers)}-{job}"
        self.close_gate(order)
        return order

    def ledger(self):
        """The facts that `jobs` has noted, by order."""
        entries = defaultdict(dict)
        for line in (self.folder / "ledger").read_bytes().split(b"\n")[:-1]:
            order, facts = json.loads(line)
            entries[order] |= facts
        return entries

    def until_entered(self, order):
        """Wait until all blocks of a job are open, and return its facts."""
        facts = self._until_noted(order, "paths", "ending")
        assert "paths" in facts, f"{order} ended with {facts['ending']}: {facts['message']}"
        return facts

    def until_ended(self, order, *endings):
        """Wait until a job has left its blocks in one of these ways, and return its facts."""
        facts = self._until_noted(order, "ending")
        assert not facts.get("lost"), f"a thing of {order} was deleted within its block"
        assert facts["ending"] in endings, f"{order} ended with {facts['ending']}: {facts['message']}"
        return facts

    def _until_noted(self, order, *names):
        try:
            until(lambda: self.ledger()[order].keys() & names, PATIENCE_S)
        except AssertionError:
            raise AssertionError(f"{order} hangs") from None
        return self.ledger()[order]


def _kill_descendants(process):
    """Some hosts give their workers process groups of their own."""
    with suppress(psutil.NoSuchProcess):
        process.suspend()
        for each in process.children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                each.kill()
