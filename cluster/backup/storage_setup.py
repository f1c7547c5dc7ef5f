"""Creates the storage backend that a node's settings select, and checks access to it for `config check`.

Creating a backend does not connect to it. The PostgreSQL driver is an optional dependency, so it is imported only when
it is needed.
"""

import asyncio
import os
from collections.abc import Iterator
from concurrent.futures import Executor
from importlib.util import find_spec
from typing import NoReturn, cast

from garbagetruck.base import pods
from garbagetruck.base.files import path_is_folder
from garbagetruck.cluster.config.checks import Problem, postgres_settings
from garbagetruck.cluster.config.settings import StorageSection
from garbagetruck.cluster.handlers import format_import_error
from garbagetruck.storage.directory import DirectoryStorage
from garbagetruck.storage.errors import StorageError, StorageFailed
from garbagetruck.storage.protocol import Storage


class StorageNotInstalled(Exception):
    """The backend's driver is not installed."""


class _BrokenDriver:
    """A placeholder for a storage whose driver failed to import. Entering it raises StorageFailed.

    The node keeps serving without the storage, as it does while the storage's server is down (I10).
    """

    def __init__(self, problem: str) -> None:
        self._problem = problem

    async def __aenter__(self) -> NoReturn:
        raise StorageFailed(self._problem)

    async def __aexit__(self, *_: object) -> None:
        pass


def open_storage(section: StorageSection, cluster_id: str, executor: Executor, *, who: str) -> Storage | None:
    """Create the cluster's `Storage`, a context manager for the caller to enter. Return None if none is configured.

    `executor` runs the directory backend's blocking calls. `who` becomes part of PostgreSQL's `application_name`.
    Raises StorageNotInstalled.
    """
    if not section.is_used:
        return None
    if section.kind == "postgres":
        try:
            from garbagetruck.storage.postgres.storage import PostgresStorage
        except (Exception, SystemExit) as error:
            if find_spec("asyncpg") is None:
                raise StorageNotInstalled(_format_missing_driver()) from error
            return cast("Storage", _BrokenDriver(f"{format_import_error(error)}, and restart the node"))
        settings = postgres_settings(section, application_name=f"garbagetruck {who}"[:63])
        return PostgresStorage(settings, cluster_id)
    assert section.folder is not None, "storage.folder must be set for a storage in a folder"
    return DirectoryStorage(section.folder, cluster_id, executor)


def find_storage_access_problems(section: StorageSection) -> Iterator[Problem]:
    """Yield the problems that would keep a node from writing its backups. Connects and blocks, but changes nothing."""
    if section.kind == "postgres":
        try:
            from garbagetruck.storage.postgres.storage import check_storage_writable
        except (Exception, SystemExit) as error:  # noqa: BLE001 - importing a library can raise anything
            message = format_import_error(error) if find_spec("asyncpg") else _format_missing_driver()
            yield Problem("storage", message)
            return
        try:
            asyncio.run(
                check_storage_writable(postgres_settings(section, application_name="garbagetruck config check"))
            )
        except StorageError as error:
            yield Problem(
                "storage",
                str(error),
                f"until this is fixed, no backups are written to {format_storage_location(section)}",
            )
    elif section.is_used and section.folder is not None:
        folder = section.folder.absolute()
        nearest = next(filter(os.path.lexists, (folder, *folder.parents)))
        if not os.access(nearest, os.W_OK | os.X_OK) or not path_is_folder(nearest):
            remedy = pods.advise_on_writing(folder) if pods.is_in_pod() else "choose a writable folder"
            yield Problem("storage.folder", f"{nearest} is not a folder that this user can write to", remedy)


def _format_missing_driver() -> str:
    remedy = pods.choose_remedy("pip install asyncpg", in_pod=pods.advise_on_missing_package("the extra `postgres`"))
    return f"storage.kind is postgres, and its driver is not installed: {remedy}"


def history_warnings(section: StorageSection) -> Iterator[str]:
    """Yield a warning if a node could not write the history. Connects and blocks.

    Call this only if `find_storage_access_problems` found no problem.
    """
    if section.kind == "postgres" and section.history_retention_ms:
        from garbagetruck.storage.postgres.storage import check_history_writable

        try:
            asyncio.run(
                check_history_writable(postgres_settings(section, application_name="garbagetruck config check"))
            )
        except StorageError as error:
            yield (
                f"storage: {error}. Until this is fixed, no history is written; snapshots and the archive are not"
                " affected"
            )


def format_storage_location(section: StorageSection) -> str:
    """Return the storage's address or folder for display, without a password."""
    if section.kind == "postgres":
        return postgres_settings(section).described
    return str(section.folder) if section.is_used else "nowhere outside the nodes"
