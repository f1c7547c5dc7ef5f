"""A program in either language whose blocks a test enters, calls and leaves, as if they were Python's own.

It gets a line for each command, with the test's variables and working directory, and answers with a line.
"""

import json
import os
import shutil
import subprocess
import sys
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.end_to_end.client_drivers import Failed
from tests.programs import program

HERE = Path(__file__).parent


class Program(subprocess.Popen):
    """It reads and prints lines of JSON, and is killed at the end of `with`."""

    def __init__(self, command, **options):
        super().__init__(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, **options)

    def __exit__(self, *failure):
        self.kill()
        super().__exit__(*failure)

    def tell(self, line=None):
        print(json.dumps(line, default=str), file=self.stdin, flush=True)

    def said(self):
        if not (line := self.stdout.readline()):
            raise Failed(f"it ended with {self.wait()}")
        return json.loads(line)

    def rest(self):
        """What it says until it ends by itself."""
        self.stdin.close()
        said = [json.loads(line) for line in self.stdout]
        assert self.wait() == 0
        return said


class App:
    """It has the three calls, which enter their block at once, and the other commands of app.py."""

    def __init__(self, process, *, is_python):
        self.process, self.is_python, self.warnings = process, is_python, []

    def __getattr__(self, name):
        if name in {"temp_dir", "temp_file", "use"}:
            return lambda *arguments, **options: Thing(self, **self.enter(name, *arguments, **options))
        return partial(self._send, name)

    def _send(self, command, *arguments, **options):
        own = {name: value for name, value in os.environ.items() if name.startswith("GARBAGETRUCK_")}
        self.process.tell([command, arguments, options, own, Path.cwd()])
        answer = self.process.said()
        self.warnings += answer["warnings"]
        if "error" in answer:
            raise Failed(answer["error"])
        return answer.get("result")


class Thing:
    def __init__(self, app, number, location, lease):
        self._app, self._number, self._location = app, number, location
        self.path, self.lease = Path(location), lease and SimpleNamespace(**lease)

    def __getattr__(self, method):
        return partial(self._app.call, self._number, method)

    def __str__(self):
        return self._location

    __fspath__ = __str__

    def __truediv__(self, name):
        return self.path / name

    def __enter__(self):
        return self

    def __exit__(self, *_):
        if self._app.process.poll() is None:
            self.leave()

    def get(self, field):
        return self._app.get(self._number, field)

    def leave(self):
        self._app.leave(self._number)


def refuses(pattern, call, *arguments, **options):
    """Returns the error, as "REASON message"."""
    with pytest.raises(Failed, match=pattern) as raised:
        call(*arguments, **options)
    return str(raised.value)


@pytest.fixture(scope="module", params=["python", "node"])
def new_app(request):
    """`with new_app() as app`. `under` is a command that runs it."""
    command = [sys.executable, HERE / "app.py"]
    if request.param == "node":
        command = [program("node"), shutil.copy(HERE / "app.mjs", request.getfixturevalue("node_project"))]

    @contextmanager
    def running(*under):
        with Program([*under, *command], umask=0o027) as process:
            yield App(process, is_python=request.param == "python")

    return running


@pytest.fixture(scope="module")
def _shared_app(new_app):
    with new_app() as running:
        yield running


@pytest.fixture
def app(_shared_app, variables):
    """It serves many tests, so a test of a warning that comes only once takes `new_app`."""
    _shared_app.warnings.clear()
    return _shared_app
