"""The portable `file` handler that a test cluster uses unless the test sets up its own.

As under `garbagetruck up`, relative paths refer to a default root. The handler really deletes files in that root, and
the files that `temp_dir` and `temp_file` have created in its other roots. Any other cleanup is only recorded.
"""

import os
import secrets
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import override

from garbagetruck.base.roots import ID_FILE, TemporaryRoot
from garbagetruck.base.traces import Traces
from garbagetruck.cluster.handlers.interface import ABSENT, CleanupCall, CleanupResult
from garbagetruck.testing.files import delete_file_or_folder, find_traces_at
from garbagetruck.testing.handlers import Recorder

FOLDER_IDENTITY = "stub:directory"
"""An identity that ends like the one which the real handler gives to a folder."""


class Folders(Recorder):
    """A stub handler that records cleanups like `Recorder`, but really deletes the files and folders in its roots."""

    def __init__(self, default: Path) -> None:
        super().__init__("file")
        self.default = default

    def add_root(self, folder: Path) -> None:
        folder.mkdir(exist_ok=True)
        root_id = secrets.token_hex(16)
        (folder / ID_FILE).write_text(root_id)
        named = {} if folder == self.default else {"root": str(folder)}
        self.roots.append(TemporaryRoot(location=str(folder), parameters=named, id=root_id, is_default=not named))

    def _find_containing_root(self, parameters: Mapping[str, str]) -> Path | None:
        others = {key: value for key, value in parameters.items() if key != "path"}
        found = (Path(each.location) for each in self.roots if each.parameters == others)
        return next(found, None) if parameters.get("path") else None

    @override
    def canonical_target(self, parameters: Mapping[str, str]) -> str:
        """Return the same target for every way of naming a file, so that `use` finds a lease from `session.lease`."""
        root = self._find_containing_root(parameters)
        if root is not None:
            parameters = {"path": (root / parameters["path"]).as_posix().removeprefix(f"{self.default.as_posix()}/")}
        return super().canonical_target(parameters)

    @override
    async def observe(self, parameters: Mapping[str, str]) -> str:
        """Tell a folder from a file, because no folder in a place may be deleted."""
        root = self._find_containing_root(parameters)
        identity = await super().observe(parameters)
        if identity != ABSENT and root is not None and _is_folder(root / parameters["path"]):
            return FOLDER_IDENTITY
        return identity

    async def find_traces(self, parameters: Mapping[str, str], namespace: str) -> Traces:  # noqa: ARG002
        root = self._find_containing_root(parameters)
        return Traces() if root is None else find_traces_at(root / parameters["path"])

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        root = self._find_containing_root(call.parameters)
        removed_bytes = None if root is None else _delete_if_inside_root(root, root / call.parameters["path"])
        return replace(await super().clean(call), removed_bytes=removed_bytes)


def _is_folder(path: Path) -> bool:
    return os.path.isdir(path) and not os.path.islink(path)  # noqa: PTH112, PTH114 - these raise no error


def _delete_if_inside_root(root: Path, path: Path) -> int:
    """Delete `path` if it exists and really lies below `root`, and return the number of bytes that were removed."""
    is_within = root in path.parents and ".." not in path.parts and path.parent.resolve() == path.parent
    if is_within and os.path.lexists(path):
        return delete_file_or_folder(path, directories=True)
    return 0
