"""The beginning of a `temp_dir` or `temp_file` block: it leases a drawn name, and then creates the folder or file.

A new thing is leased before it is created, and is created only where the cluster can delete it. A block with
`fallback=True` has rules of its own (see `fallback`).
"""

import base64
import os
import re
from collections.abc import Awaitable
from contextlib import suppress
from functools import partial

from garbagetruck.base.variables import read_variable
from garbagetruck.client.errors import InvalidArgument, PermissionDenied, TargetOverlaps, invalid
from garbagetruck.client.records.leases import Cleanup
from garbagetruck.client.temporary import fallback, fallback_things, leases_and_locks, places, results
from garbagetruck.client.temporary.fallback_things import FallbackThing
from garbagetruck.client.temporary.leasing import Folder
from garbagetruck.client.temporary.places import Location
from garbagetruck.client.temporary.scratch import FOLDER_MODE
from garbagetruck.client.temporary.scratch_folders import ScratchFolder
from garbagetruck.client.temporary.state import BlockState, Held
from garbagetruck.v1.temporary_pb2 import Place

MODE_MAX = 0o7777
CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f]")


class Creation:
    """The thing that one block is to create, with the steps that create it. Bad arguments raise `InvalidArgument`."""

    def __init__(
        self,
        block: BlockState,
        folder: Location | None,
        *,
        prefix: str | None,
        suffix: str | None,
        mode: int | None,
        is_folder: bool,
        has_fallback: object = False,
    ) -> None:
        check_mode(mode)
        if not isinstance(has_fallback, bool):
            raise invalid("fallback", f"is {has_fallback!r}; write True or False")
        self._block = block
        self._has_fallback = has_fallback
        if folder is None:
            folder = read_variable("GARBAGETRUCK_DIR") or None
        self._folder = folder
        self._affixes = (_validate_prefix_or_suffix("prefix", prefix), _validate_prefix_or_suffix("suffix", suffix))
        self._mode = mode
        self._is_folder = is_folder

    def begin(self) -> Awaitable[None]:
        """Lease, lock and create the thing. The caller awaits the result at once."""
        block = self._block
        location = "" if self._folder is None else places.resolve_location(self._folder, "dir")
        if self._has_fallback:
            return fallback.create(block, location, self)
        if not block.is_kept_as:  # `keep_as` saves finished work, so its copy is tried even during an outage
            block.leasing.caller.connection.outage.raise_if_down()
        return self.create_in_root(location)

    def _draw_name(self, start: str = "gt0", characters: int = 13) -> str:
        random_part = base64.b32encode(self._block.leasing.caller.world.new_secret(10)).decode().lower()
        return (start + random_part[:characters]).join(self._affixes)

    def create_local(self) -> FallbackThing:
        return FallbackThing.create_local(self._draw_name(), self._mode, is_folder=self._is_folder)

    def create_in_scratch_folder(self, folder: ScratchFolder) -> FallbackThing:
        """Create the thing under a name that extends the folder's own, so that one marker serves all its things."""
        name = self._draw_name(folder.name, characters=8)
        client = self._block.leasing.caller.connection
        return FallbackThing.create_in(folder, client, name, self._mode, is_folder=self._is_folder)

    async def create_scratch_folder(self, location: str, block: BlockState) -> None:
        creation = Creation(block, None, prefix="", suffix="", mode=FOLDER_MODE, is_folder=True, has_fallback=True)
        await creation.create_in_root(location)

    async def create_in_root(self, location: str) -> None:
        """Ask the cluster which cleanup applies in the folder `location`, and lease and create the thing there.

        The response is cached. An empty `location` means the cluster's default root.
        """
        block = self._block
        key = (location, self._is_folder, hasattr(os, "geteuid") and os.geteuid())
        known = block.leasing.folders.get(key)
        if known is not None and not places.describe_root_mismatch(known.found.place):
            # The cached response may be outdated. A new request then either succeeds, or gives a better error.
            with suppress(InvalidArgument, PermissionDenied, TargetOverlaps):
                await self._lease_and_create(known)
                return
        block.leasing.folders.pop(key, None)
        asked = await block.rebase_on_outermost_root(places.split_into_root_and_path(location)) if location else None
        describe_inaccessible = partial(
            places.describe_inaccessible_folder,
            for_folders=self._is_folder,
            access=block.leasing.caller.connection.access_summary,
        )
        try:
            found = await block.runner.run(block.leasing.find_folder(asked, for_folders=self._is_folder))
        except InvalidArgument as error:
            if problem := describe_inaccessible(location, str(error)):
                raise invalid("dir", problem) from error
            raise
        block.leasing.note_rows(location, found)
        if problem := places.describe_root_mismatch(found.place, asked):
            inaccessible = describe_inaccessible(found.place.root, found.choices)
            raise invalid("dir", inaccessible or f"{problem}; your roots are: {found.choices}")
        if problem := places.describe_cluster_mismatch(found.place, found.header.cluster_id):
            raise invalid("dir", problem)
        folder = Folder(found, places.owner_of_new_files(found))
        await self._lease_and_create(folder)
        block.leasing.cache_folder(key, folder)

    async def _lease_and_create(self, folder: Folder) -> None:
        block = self._block
        found = folder.found
        access = block.leasing.caller.connection.access_summary
        if problem := places.describe_why_folder_cannot_be_cleaned(
            found, for_folders=self._is_folder, owner=folder.owner, access=access
        ):
            raise invalid("dir", problem)
        if self._has_fallback:
            fallback_things.reject_bucket_location(found.place.root)
            if found.is_held_by_rows:
                raise fallback_things.build_rows_error()
        name = self._draw_name() + ("/" if found.name_parameter == "prefix" else "")
        parameters = dict(found.cleanup.parameters)
        place = Place()
        place.CopyFrom(found.place)
        place.path = parameters[found.name_parameter] = parameters[found.name_parameter] + name
        cleanup = Cleanup(found.cleanup.handler, **parameters)
        block.is_for_rows = found.is_held_by_rows
        held = Held(place)
        block.held[:] = [held]
        fields = {"cleanup": cleanup, "root": places.read_root_identity(place), "ticket": block.ticket}
        await leases_and_locks.lease_and_lock(block, held, found.resource_prefix + name, drawn=True, **fields)
        if not places.is_in_bucket(place):
            places.create_file_or_folder(
                places.to_local_path(places.refresh_nfs_cache(place)), self._mode, is_folder=self._is_folder
            )


def _validate_prefix_or_suffix(field: str, text: object) -> str:
    """Return the `prefix` or `suffix` argument as a string. Raise `InvalidArgument` if it cannot be part of a name."""
    if text is None:  # `tempfile` accepts None, too
        return ""
    if not isinstance(text, str) or "/" in text or os.sep in text or CONTROL.search(text):
        raise invalid(field, f"is {text!r}; give a name without slashes, and pass any folder as `dir`")
    return text


def check_mode(mode: object) -> None:
    """Raise `InvalidArgument` if `mode` is not a valid file mode, or looks like an octal number without its `0o`."""
    if mode is None:
        return
    if not (isinstance(mode, int) and 0 <= mode <= MODE_MAX):
        raise invalid("mode", f"is {mode!r}; give permissions such as 0o640, and open the file yourself")
    if mode > results.PERMISSIONS and mode & 0o600 != 0o600 and re.fullmatch(r"[0-7]+", str(mode)):  # noqa: PLR2004
        raise invalid("mode", f"is {mode}, which means {mode:#o}; write 0o{mode}")
