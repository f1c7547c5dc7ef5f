"""Finds the file that a dropped value names, and tells whether it can be handed over for its cleanup (I19).

An orphan owns everything below its target. One that named a folder, or a path at which a folder may appear, would stop
every upload there. So the store is asked first.
"""

import asyncio
import contextlib
import enum
from collections.abc import Sequence
from functools import partial

from garbagetruck.base.references import Declaration
from garbagetruck.cluster.cleanup.references import naming
from garbagetruck.cluster.cleanup.references.locating import Site
from garbagetruck.cluster.cleanup.references.places import Place
from garbagetruck.cluster.cleanup.registry import HandlerDisabledError, HandlerFaultError, HandlerRegistry
from garbagetruck.cluster.handlers.file.walk import ForbiddenFolderError, is_folder_identity
from garbagetruck.cluster.handlers.groups import observe_all
from garbagetruck.cluster.handlers.interface import ABSENT, InvalidParametersError, NotYet, ObservationError
from garbagetruck.cluster.handlers.observations import Observation, ObserveCall
from garbagetruck.cluster.handlers.references import RowsUnknownError
from garbagetruck.cluster.handlers.sql.references.spellings import list_spellings
from garbagetruck.cluster.machine.records import CleanupSpec
from garbagetruck.cluster.machine.references.place_relations import is_within

INSPECTION_S_MAX = 10.0
"""How long the store may take for one group. The files that it has not answered for by then are `UNKNOWN`."""
AT_ONCE_MAX = 64
"""How many files the store is asked about at a time, so that running cleanups keep their share of it."""


class Found(enum.Enum):
    """What a store has at the target of a value."""

    FILE = "file"
    """A file, or something that this handler cannot inspect. The cleanup then shows the operator what is wrong."""
    FOLDER = "folder"
    NOTHING = "nothing"
    NOT_YET = "not yet"
    """The store has asked for patience."""
    UNKNOWN = "unknown"
    """The store has failed, or has not answered in time."""

    @property
    def is_no_file(self) -> bool:
        return self in (Found.FOLDER, Found.NOTHING)


class DroppedFiles:
    """The files that the values of one declared place name. Runs on the node's main loop."""

    def __init__(self, place: Place, registry: HandlerRegistry) -> None:
        assert place.declaration and place.site, "the place must be declared, and match a store"
        self._declaration: Declaration = place.declaration
        self._site: Site = place.site
        self._target = place.target
        self._registry = registry

    def build_cleanup(self, value: str) -> CleanupSpec | None:
        """Return the cleanup of the value's file. Return None unless the value names a file that leads back to it.

        Raises `RowsUnknownError` if the handler cannot tell.
        """
        declaration = self._declaration
        if not value.startswith(declaration.prefix) or declaration.is_excepted(value):
            return None
        path = declaration.to_path(value)
        site = self._site
        try:
            cleanup = self._registry.resolve_cleanup(site.handler, site.build_parameters(path))
        except InvalidParametersError:
            return None
        except (HandlerDisabledError, HandlerFaultError) as error:
            raise RowsUnknownError(str(error)) from error
        if not is_within(cleanup.target, self._target):
            if path.strip("/."):
                raise RowsUnknownError(f"the store of the handler {site.handler!r} has just changed")
            return None
        return cleanup if naming.to_path(cleanup.target, self._target) == path else None

    async def inspect(self, cleanups: Sequence[CleanupSpec], within_s: float) -> list[Found]:
        """Return what the store has at the target of each cleanup."""
        found = [Found.UNKNOWN] * len(cleanups)
        registered = self._registry.find(self._site.handler)
        if registered is None or self._site.handler in self._registry.disabled:
            return found

        def note(start: int, position: int, observation: object, error: BaseException | None) -> None:
            found[start + position] = _read_answer(observation, error)

        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(within_s):
                for start in range(0, len(cleanups), AT_ONCE_MAX):
                    calls = [
                        ObserveCall(parameters=dict(each.parameters), witness=None)
                        for each in cleanups[start : start + AT_ONCE_MAX]
                    ]
                    await observe_all([registered.handler] * len(calls), calls, partial(note, start))
        return found


def has_other_spellings(value: str) -> bool:
    """Return True if a row with another value could hold this value's file."""
    return len(list_spellings(value)) > 1


def _read_answer(observation: object, error: BaseException | None) -> Found:
    if isinstance(error, ForbiddenFolderError):
        return Found.FOLDER
    if isinstance(error, ObservationError) and error.of_target:
        return Found.FILE
    if isinstance(error, NotYet):
        return Found.NOT_YET
    if not isinstance(observation, Observation):
        return Found.UNKNOWN
    if observation.identity == ABSENT:
        return Found.NOTHING
    return Found.FOLDER if is_folder_identity(observation.identity) else Found.FILE
