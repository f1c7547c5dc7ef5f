"""A portable replacement for the `file` handler, for test clusters on macOS and Windows.

It accepts the same paths as the real handler, but has no trash and no fencing.
"""

import os
import secrets
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import ClassVar, override

from garbagetruck.base.files import path_exists, path_is_file, path_is_folder, path_is_link
from garbagetruck.base.roots import ID_FILE, TemporaryRoot
from garbagetruck.base.traces import Traces
from garbagetruck.cluster.handlers.erasing import Sighting, TraceListing
from garbagetruck.cluster.handlers.file import FileOptions
from garbagetruck.cluster.handlers.file.empty_folders import FOLDER_HAS_FILES
from garbagetruck.cluster.handlers.file.paths import SCHEME, Place, Root, locate
from garbagetruck.cluster.handlers.interface import CleanupCall, CleanupResult, Handler, ObservationError
from garbagetruck.cluster.handlers.settings import HandlerSettings, read_options
from garbagetruck.survey.places.interface import PlaceStore
from garbagetruck.testing.stores import PlainFolder, observe_file


class PlainFiles(Handler):
    """A handler that deletes files with ordinary Python calls. Invalid options raise `HandlerSettingsError`."""

    scheme: ClassVar[str] = SCHEME

    def __init__(self, settings: HandlerSettings) -> None:
        self._options = read_options(settings.name, settings.options, FileOptions)
        given = self._options.roots
        named = given if isinstance(given, dict) else {Path(each).name: each for each in given}
        self._folders = {name: Path(each).resolve() for name, each in named.items()}
        self._roots = [
            Root(name, _to_posix_path(each), _to_posix_path(self._folders[name])) for name, each in named.items()
        ]
        self._temporary_roots: list[TemporaryRoot] = []

    @override
    def fences(self, parameters: Mapping[str, str]) -> bool:
        return True  # as the real handler does, so that a test can lease a name again at once

    @override
    async def start(self) -> None:
        self._temporary_roots = [self._mark_as_root(name, folder) for name, folder in self._folders.items()]

    def _mark_as_root(self, name: str, folder: Path) -> TemporaryRoot:
        """Write an id file into the folder if it has none, and return the folder's description as a root."""
        if not path_exists(folder / ID_FILE):
            (folder / ID_FILE).write_text(secrets.token_hex(16))
        return TemporaryRoot(
            location=str(folder),
            parameters={"root": name},
            id=(folder / ID_FILE).read_text().strip(),
            has_folders=self._options.directories,
            is_default=self._options.default_root and name == self._roots[0].name,
        )

    @override
    def list_temporary_roots(self) -> Sequence[TemporaryRoot]:
        return self._temporary_roots

    def _locate_file(self, parameters: Mapping[str, str]) -> Place:
        return locate({key: _to_posix_path(value) for key, value in parameters.items()}, self._roots)

    @override
    def canonical_target(self, parameters: Mapping[str, str]) -> str:
        return self._locate_file(parameters).target

    @override
    async def observe(self, parameters: Mapping[str, str]) -> str:
        place = self._locate_file(parameters)
        return observe_file(self._folders[place.root.name] / place.path) or await super().observe(parameters)

    def describe_place(self, root: Mapping[str, str], folder: str) -> Callable[[], PlaceStore]:
        return partial(PlainFolder, self._folders[root["root"]] / folder, {})

    async def bring_back(self, *_: object) -> bool:
        """Return False, because there is no trash."""
        return False

    async def find_traces(self, parameters: Mapping[str, str], namespace: str) -> Traces:  # noqa: ARG002
        place = self._locate_file(parameters)
        return find_traces_at(self._folders[place.root.name] / place.path)

    async def list_traces(self, parameters: Mapping[str, str], namespace: str, limit: int) -> Mapping[str, Traces]:  # noqa: ARG002
        place = self._locate_file(parameters)
        listing = TraceListing(limit)
        listing.extend(list_files_below(self._folders[place.root.name] / place.path))
        return listing.traces

    @override
    async def clean(self, call: CleanupCall) -> CleanupResult:
        place = self._locate_file(call.parameters)
        path = self._folders[place.root.name] / place.path
        if not os.path.lexists(path):  # noqa: ASYNC240 - nothing else runs while a test skips time
            return CleanupResult.already_gone()
        if path.parent.resolve() != path.parent:
            raise OSError(f"{path} lies behind a symbolic link; name its real path")
        if refusal := refuse_folder_with_files(path, call):
            return refusal
        return CleanupResult.done(removed_bytes=delete_file_or_folder(path, directories=self._options.directories))


def refuse_folder_with_files(path: Path, call: CleanupCall) -> CleanupResult | None:
    """Return the failure of a call that may remove only an empty folder, if the folder has files."""
    if call.only_if_empty and any(files for _, _, files in path.walk()):
        return CleanupResult.failed(FOLDER_HAS_FILES, retryable=False, of_target=True, untouched=True)
    return None


def find_traces_at(path: Path) -> Traces:
    """Return what is at a path in a root without a trash."""
    exists = os.path.lexists(path)
    is_link = exists and os.path.realpath(path) != str(path)
    return Traces(exists=exists, is_folder=path_is_folder(path) and not is_link, is_link=is_link)


def list_files_below(folder: Path) -> Iterator[Sighting]:
    """Yield the files and links below a folder in a root. Raise `ObservationError` rather than leave one out."""

    def refuse(error: OSError) -> None:
        if not isinstance(error, (FileNotFoundError, NotADirectoryError)):
            raise ObservationError(f"{folder} cannot be listed: {error}", of_target=True)

    if find_traces_at(folder).is_link:
        raise ObservationError(f"{folder} is a symbolic link or leads through one; name its real path", of_target=True)
    for parent, _, names in folder.walk(on_error=refuse):
        for name in names:
            yield (parent / name).relative_to(folder).as_posix(), find_traces_at(parent / name)


def delete_file_or_folder(path: Path, *, directories: bool) -> int:
    """Delete a file, or with `directories` also a folder, and return the number of bytes that were removed."""
    if directories and path_is_folder(path) and not path_is_link(path):
        size_bytes = sum(map(_size_in_bytes, path.rglob("*")))
        shutil.rmtree(path)
    else:
        size_bytes = _size_in_bytes(path)
        path.unlink()
    return size_bytes


def _size_in_bytes(path: Path) -> int:
    return path.stat().st_size if path_is_file(path) and not path_is_link(path) else 0


def _to_posix_path(path: str | Path) -> str:
    """Return the path with forward slashes, and with a leading slash before a Windows drive letter."""
    return ("/" if Path(path).drive else "") + Path(path).as_posix()
