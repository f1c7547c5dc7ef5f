"""Runs the three services, and plays their customers and the queues' broker."""

import json
import os
import shutil
import signal
import sqlite3
import subprocess
import sys
from contextlib import ExitStack, closing
from pathlib import Path

from tests.architecture.checkout import ROOT
from tests.programs import program

QUEUES = {"upload": "requests", "processing": "uploaded", "index": "processed"}
"""From which each service reads."""
STEPS = {
    "upload": ("lease", "write", "hand_over", "send", "block", "acknowledgement"),
    "processing": (
        "use",
        "lease",
        "write",
        "hand_over",
        "second hand_over",
        "send",
        "inner block",
        "end_ticket",
        "block",
        "acknowledgement",
    ),
    "index": ("use", "second use", "row", "keep", "inner block", "block", "acknowledgement"),
}
PATIENCE_S = 120


class Workflow:
    def __init__(self, deployment, folder, node_project):
        self._deployment, self._folder, self._node_project = deployment, folder, node_project
        for queue in QUEUES.values():
            for state in ("ready", "taken", "acknowledged"):
                (folder / queue / state).mkdir(parents=True)
        self._query("CREATE TABLE pictures (name TEXT PRIMARY KEY, original BLOB, thumbnail TEXT)")

    # -- Customers and queues ------------------------------------------------------------------------------------------

    def request(self, picture, content):
        (self._folder / "requests/ready" / f"{picture}.1").write_text(
            json.dumps({"picture": picture, "content": content})
        )

    def messages(self, service, state):
        return sorted((self._folder / QUEUES[service] / state).iterdir())

    def deliver_twice(self, service):
        """Every message so far is ready twice, side by side, so that two processes have it at the same time."""
        for taken in self.messages(service, "taken"):
            taken.rename(taken.parents[1] / "ready" / taken.name)
        for each in {
            each.stem: each for state in ("ready", "acknowledged") for each in self.messages(service, state)
        }.values():
            for delivery in ("1", "2"):
                if (copy := each.parents[1] / "ready" / f"{each.stem}.{delivery}") != each:
                    shutil.copy(each, copy)

    # -- Services ------------------------------------------------------------------------------------------------------

    def kill_at_each_step(self, service):
        """One process for each step takes messages until it has done that step."""
        for step in STEPS[service]:
            assert self._run(service, [step]) == [-signal.SIGKILL]
            assert self.journal()[-1][1] == step
        assert len(self.messages(service, "taken")) == len(STEPS[service]) - 1, "all but the last owe a message"

    def drain(self, service):
        """Two processes empty the queue. One that misses an object, or meets any error but `Gone`, fails the test."""
        assert self._run(service, ["", ""]) == [0, 0]
        assert self.messages(service, "ready") == self.messages(service, "taken") == []

    def _run(self, service, last_steps):
        with ExitStack() as stack:
            processes = []
            for step in last_steps:
                processes.append(stack.enter_context(self._start(service, step)))
                stack.callback(processes[-1].kill)
            return [each.wait(PATIENCE_S) for each in processes]

    def _start(self, service, dies_after):
        """Only a ticket that will never be sent is short. Any other has to be ended, or the test sees it left."""
        variables = self._deployment.variables(service) | {
            "PATH": os.environ["PATH"],
            "PYTHONPATH": str(ROOT),
            "NODE_PATH": str(self._node_project / "node_modules"),
            "STORE": self._deployment.store,
            "DATABASE": "index.sqlite",
            "DIES_AFTER": dies_after,
            "TICKET_TTL": "3s" if dies_after.endswith("hand_over") else "7d",
        }
        if service == "processing":
            command = [program("node"), Path(__file__).with_name("processing.js")]
        else:
            command = [sys.executable, "-m", f"{__package__}.{service}"]
        return subprocess.Popen(command, cwd=self._folder, env=variables)

    # -- Results -------------------------------------------------------------------------------------------------------

    def journal(self):
        """The message and the name of each step that was done, in order."""
        return [json.loads(line) for line in (self._folder / "journal").read_text().splitlines()]

    def rows(self):
        return self._query("SELECT name, original, thumbnail FROM pictures")

    def _query(self, statement):
        with closing(sqlite3.connect(self._folder / "index.sqlite")) as database:
            return database.execute(statement).fetchall()
