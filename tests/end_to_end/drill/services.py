"""Starts the services on hosts of their own, and tells them which blocks to run."""

import itertools
import json
import os
import subprocess
import sys
from pathlib import Path

from tests.end_to_end.drill.production import NAMESPACES
from tests.programs import program
from tests.support.waiting import until

PATIENCE_S = 120
_numbers = itertools.count()


class Block:
    """One `with` block in a service, as its journal shows it."""

    def __init__(self, service, name):
        self._service, self.name = service, name

    @property
    def events(self):
        return self._service.checker.events(self.name)

    @property
    def path(self):
        return Path(self.until("entered")["path"])

    @property
    def ticket(self):
        return self.until("handed_over")["ticket"]

    def outcome(self):
        """The name of the error with which it ends, or None."""
        return until(lambda: self.events.get("ended"), PATIENCE_S).get("error")

    def until(self, event):
        until(lambda: self.events.keys() & {event, "ended"}, PATIENCE_S)
        assert event in self.events, f"{self.name} ended too early: {self.events}"
        return self.events[event]

    def go_on(self):
        self.until("waiting")
        self._service.order(block=self.name)

    def finish(self):
        self.go_on()
        assert self.outcome() is None, self.events


class Service:
    """One process on a host with a new name. `with` runs it."""

    def __init__(self, site, checker, node_project, grant, language, endpoints=None):
        self.host, self.checker, self._blocks = f"{grant}-{next(_numbers)}", checker, []
        self._journal = site.folder / f"{self.host}.journal"
        self._variables = {
            "PATH": os.environ["PATH"],
            "NODE_PATH": node_project / "node_modules",
            "GARBAGETRUCK_ENDPOINTS": endpoints or site.endpoints,
            "GARBAGETRUCK_TLS_AUTHORITY": site.operator / "tls/api-ca.pem",
            "GARBAGETRUCK_TOKEN_FILE": site.desk / f"{grant}.token",
            "GARBAGETRUCK_NAMESPACE": NAMESPACES[grant],
            "GARBAGETRUCK_DIR": site.uploads / grant,
        }
        interpreter, file = (program("node"), "service.js") if language == "node" else (sys.executable, "service.py")
        self._command = [program("unshare"), "--uts", "sh", "-c", f'hostname {self.host} && exec "$@"', "sh"]
        self._command += [interpreter, Path(__file__).with_name(file)]

    def __enter__(self):
        with self._journal.open("w") as journal, self._journal.with_suffix(".errors").open("w") as errors:
            streams = {"stdin": subprocess.PIPE, "stdout": journal, "stderr": errors}
            self._process = subprocess.Popen(self._command, env=self._variables, bufsize=0, **streams)
        self.checker.follow(self._journal)
        return self

    def __exit__(self, *_):
        self.kill()

    @property
    def is_running(self):
        return self._process.poll() is None

    def kill(self):
        self.checker.excuse(self._blocks)
        with self._process:
            self._process.kill()

    def order(self, **order):
        self._process.stdin.write(f"{json.dumps(order)}\n".encode())  # one short write, so threads need no lock

    def open(self, call, *steps, **thing):
        self._blocks.append(name := f"{self.host}-{call}-{next(_numbers)}")
        self.order(block=name, call=call, steps=steps, **thing)
        return Block(self, name)

    def upload(self):
        return self.open("temp_file", "write", "hand_over")

    def receive(self, upload, *steps):
        return self.open("receive", *steps, ticket=upload.ticket)
