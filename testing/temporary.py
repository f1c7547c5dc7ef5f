"""The portable `file` handler that a test cluster uses unless the test sets up its own.

As under `garbagetruck up`, relative paths refer to a default root. The handler really deletes files in that root, and
the files that `temp_dir` and `temp_file` have created in its other roots. Any other cleanup is only recorded.
"""

import os
import secrets
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import override

from garbagetruck.base.roots import ID_FILE, TemporaryRoot
from garbagetruck.base.traces import Traces
from garbagetruck.cluster.handlers.erasing import TraceListing
from garbagetruck.cluster.handlers.interface import ABSENT, CleanupCall, CleanupResult
from garbagetruck.cluster.handlers.references import PlaceCall
from garbagetruck.survey.places.interface import PlaceStore
from garbagetruck.testing.files import delete_file_or_folder, find_traces_at, list_files_below, refuse_folder_with_files
from garbagetruck.testing.handlers import StoreStub
from garbagetruck.testing.stores import PlainFolder, observe_file

FOLDER_IDENTITY = "stub:directory"
"""An identity that ends like the one which the real handler gives to a folder."""


class Folders(StoreStub):
    """A stub handler that records cleanups like `Recorder`, but really deletes the files and folders in its roots.

    The files that surveys delete are moved to `trash`, so that they can come back.
    """

    def __init__(self, default: Path, trash: Path) -> None:
        super().__init__("file")
        self.default = default
        self._trash = trash
        self._copies: dict[Path, Path] = {}
        """Where each deleted file of a place is now."""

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
        if root is not None and (file := observe_file(root / parameters["path"])):
            return file
        identity = await super().observe(parameters)
        if identity != ABSENT and root is not None and _is_folder(root / parameters["path"]):
            return FOLDER_IDENTITY
        return identity

    async def find_traces(self, parameters: Mapping[str, str], namespace: str) -> Traces:  # noqa: ARG002
        root = self._find_containing_root(parameters)
        if root is None:
            return Traces()
        path = root / parameters["path"]
        return replace(find_traces_at(path), trash_copies=int(path in self._copies))

    async def list_traces(self, parameters: Mapping[str, str], namespace: str, limit: int) -> Mapping[str, Traces]:  # noqa: ARG002
        listing = TraceListing(limit)
        if (root := self._find_containing_root(parameters)) is not None:
            folder = root / parameters["path"]
            listing.extend(list_files_below(folder))
            trashed = (each.relative_to(folder).as_posix() for each in self._copies if folder in each.parents)
            listing.extend((path, Traces(trash_copies=1)) for path in trashed)
        return listing.traces

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        root = self._find_containing_root(call.parameters)
        if root is not None and (refusal := refuse_folder_with_files(root / call.parameters["path"], call)):
            return refusal
        removed_bytes = None if root is None else self._delete(root, root / call.parameters["path"], call)
        return replace(await super().clean(call), removed_bytes=removed_bytes)

    def _delete(self, root: Path, path: Path, call: CleanupCall) -> int:
        """Delete `path` if it exists and really lies below `root`, and return the number of bytes that were removed."""
        if copy := self._copies.pop(path, None):
            copy.unlink()
        is_within = root in path.parents and ".." not in path.parts and path.parent.resolve() == path.parent
        if not (is_within and os.path.lexists(path)):
            return 0
        if isinstance(call, PlaceCall) and call.needs_undo and not call.is_final:
            self._trash.mkdir(exist_ok=True)
            self._copies[path] = path.copy(self._trash / secrets.token_hex(16), preserve_metadata=True)
        return delete_file_or_folder(path, directories=True)

    @override
    def note_deletion(self, call: CleanupCall) -> None:
        self._gone.add(call.target)

    @override
    def describe_place(self, root: Mapping[str, str], folder: str) -> Callable[[], PlaceStore]:
        return partial(PlainFolder, Path(root.get("root", self.default), folder), self._copies)

    @override
    async def bring_back(self, parameters: Mapping[str, str], handle: str, may_proceed: Callable[[], bool]) -> bool:
        return self._restore(Path(handle))

    def _restore(self, path: Path) -> bool:
        if os.path.lexists(path) or path not in self._copies:
            return False
        path.parent.mkdir(parents=True, exist_ok=True)
        self._copies.pop(path).move(path)
        return True


def _is_folder(path: Path) -> bool:
    return os.path.isdir(path) and not os.path.islink(path)  # noqa: PTH112, PTH114 - these raise no error
