"""The `file` handler conforms, as an ordinary user."""

import os
import shutil
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest

from garbagetruck.cluster.handlers.file import Markers
from garbagetruck.cluster.handlers.file.hops import HopState
from garbagetruck.testing.conformance import HandlerTests
from tests.contract.handlers.rigs import BuiltInRig, Gate
from tests.support.users import ANN


class FileRig(BuiltInRig):
    kind = "file"

    def __init__(self, folder, monkeypatch, **options):
        self._folder = folder
        self._root = folder / "root"
        self._uploads = self._root / "uploads"
        self._uploads.mkdir(parents=True)
        self._monkeypatch = monkeypatch
        self.options = {"roots": [str(self._root)], **options}

    @property
    def markers(self):
        """Each handler remembers its roots, as a node does after a restart."""
        (self._folder / "data").mkdir(exist_ok=True)
        return Markers(self._folder / "data")

    def parameters(self, name):
        return {"path": f"uploads/{name}"}

    def write(self, name, content, fencing_token):
        (self._folder / "new").write_text(content)
        (self._folder / "new").replace(self._uploads / name)

    def read(self, name):
        path = self._uploads / name
        return path.read_text() if path.exists() else None

    @contextmanager
    def deny(self):
        self._uploads.chmod(0o555)
        try:
            yield
        finally:
            self._uploads.chmod(0o755)

    @contextmanager
    def outage(self):
        """The volume is unmounted, which leaves an empty folder."""
        volume = self._root.rename(self._folder / "unmounted")
        self._root.mkdir()
        yield
        shutil.rmtree(self._root)
        volume.rename(self._root)

    @contextmanager
    def hold_deletion(self):
        """The handler is held before it takes the root's lock. After that, no other node could finish the cleanup."""
        gate, lock = Gate(), HopState.lock

        def lock_later(batch, fence):
            gate.pass_through()
            return lock(batch, fence)

        with self._monkeypatch.context() as patch, gate.holding_next() as held:
            patch.setattr(HopState, "lock", lock_later)
            yield held


@contextmanager
def as_ordinary_user():
    """Nothing is denied to root."""
    if os.geteuid() != 0:
        yield
        return
    os.setresuid(ANN, ANN, 0)
    try:
        yield
    finally:
        os.setresuid(0, 0, 0)


@pytest.mark.parametrize("trash", ["0s", "1h"], ids=["deleting", "trash"])
@pytest.mark.parametrize("uses_batches", [True, False], ids=["batches", "one by one"])
class TestFile(HandlerTests):
    @pytest.fixture
    def rig(self, trash, uses_batches, monkeypatch):
        with as_ordinary_user(), tempfile.TemporaryDirectory(prefix="garbagetruck-files-") as folder:
            rig = FileRig(Path(folder), monkeypatch, trash=trash)
            rig.uses_batches = uses_batches
            yield rig
