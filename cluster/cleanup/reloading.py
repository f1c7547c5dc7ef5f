"""Takes a change of the handlers in the configuration while the node runs.

Invariants:

- A change is taken as a whole or not at all. Why it was not is logged once, and stays in the node's status.
- A file is read only when it has stayed the same between two looks, and while it was read.
- No change sends a cleanup elsewhere that was acknowledged before the file changed (I1, I13). The resources are
  searched after a linearizable read, and again right before the handlers are exchanged. An acquire that runs at the
  same time may be missed, and counts as made after the change: no client knows which came first.

Must not know: which options are harmless (`cleanup.changes`), how handlers start and stop (`cleanup.registry`).
"""

import asyncio
import itertools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import structlog

from garbagetruck.base.backoff import Backoff
from garbagetruck.base.following import FilesVersion, version_of
from garbagetruck.cluster.cleanup.changes import Change
from garbagetruck.cluster.cleanup.registry import RETRY_S_MAX, RETRY_S_MIN, HandlerRegistry, Registered
from garbagetruck.cluster.config.checks import SettingsError
from garbagetruck.cluster.config.loading import LoadedSettings
from garbagetruck.cluster.config.settings import NodeSettings
from garbagetruck.cluster.errors import OperatingError
from garbagetruck.cluster.gateway import Consistency, Gateway
from garbagetruck.cluster.handlers.blocking import RunBlocking
from garbagetruck.cluster.handlers.interface import ERROR_CHARACTERS_MAX, InvalidParametersError
from garbagetruck.cluster.handlers.settings import HandlerSettingsError
from garbagetruck.cluster.machine.model import CleanupSpec, ResourceState
from garbagetruck.cluster.turns import TurnBudget

LOOK_EVERY_S = 0.5
READ_TIMEOUT_S = 5.0
RESOURCES_PER_SLICE = 250

_TAKEN = ("handlers", "cleanup.handlers_file")
_ON_PURPOSE = (
    "register the new settings under a new name, or save the file again when no resource names this handler; if the"
    " same things have moved to the new place, restart the node"
)

_log = structlog.get_logger(__name__)


class InUseError(HandlerSettingsError):
    """The change would strand or misdirect a recorded cleanup. It is not tried again until a file changes."""


class HandlerReloader:
    """Runs on the node's main loop. `make_registry` may block, and raises `HandlerSettingsError`."""

    def __init__(
        self,
        loaded: LoadedSettings,
        registry: HandlerRegistry,
        *,
        make_registry: Callable[[NodeSettings], HandlerRegistry],
        gateway: Gateway,
        budget: TurnBudget,
        run_blocking: RunBlocking,
    ) -> None:
        self._at_start = self._latest = loaded
        self._registry = registry
        self._make_registry = make_registry
        self._gateway = gateway
        self._budget = budget
        self._run_blocking = run_blocking
        self._not_taken: Sequence[str] = ()
        """The other settings that differed when the file was last read."""

    async def run(self) -> None:
        """Follow the files until cancelled. The first look reads them, since they may have changed during the start."""
        loop = asyncio.get_running_loop()
        before: FilesVersion | None = None
        tried: FilesVersion | None = None
        backoff, again_at_s = Backoff(RETRY_S_MIN, RETRY_S_MAX), float("inf")
        while self._at_start.files:
            await asyncio.sleep(LOOK_EVERY_S)
            found = await self._run_blocking(partial(version_of, self._files()))
            if found == before and (found != tried or loop.time() >= again_at_s):
                if found != tried:
                    backoff.reset()
                is_settled = await self._try(found)
                tried, again_at_s = found, float("inf") if is_settled else loop.time() + backoff.next_s()
            before = found

    def _files(self) -> list[Path]:
        """Secrets count, because one may hold an address."""
        secrets = (each.secret_files() for each in self._latest.settings.handlers.values())
        return [*self._latest.files, *map(Path, itertools.chain(*secrets))]

    async def _try(self, found: FilesVersion) -> bool:
        """Take the handlers, or report why not. Returns False if another try may end differently."""
        files = self._files()
        try:
            wanted = await self._read()
        except Exception as error:  # noqa: BLE001 - all nodes read the same file, and none may die of it
            is_known = isinstance(error, SettingsError | HandlerSettingsError)
            self._report(
                "; ".join(str(error).splitlines()) if is_known else f"it cannot be read: {type(error).__name__}"
            )
            return False
        if await self._run_blocking(partial(version_of, files)) != found:
            return False
        try:
            if wanted is not None:
                await self._registry.change_to(wanted, partial(self._check_resources, wanted))
        except HandlerSettingsError as error:
            self._report(str(error))
            return isinstance(error, InUseError)
        except OperatingError:
            self._report("no leader confirms which resources name the changed handlers; it is tried again")
            return False
        self._report("")
        return True

    async def _read(self) -> HandlerRegistry | None:
        """The handlers that the files declare now, or None if the node has them."""
        self._latest = await self._run_blocking(self._at_start.read_again)
        self._note_other_settings()
        handlers = self._latest.settings.handlers
        have, want = [each.settings for each in self._registry.handlers], [*handlers.values()]
        if have == want and repr(have) == repr(want):  # the order of roots counts, too
            return None
        return await self._run_blocking(
            partial(self._make_registry, replace(self._at_start.settings, handlers=handlers))
        )

    def _report(self, problem: str) -> None:
        problem = problem[:ERROR_CHARACTERS_MAX]
        if problem and problem != self._registry.problem:
            _log.error("handlers_not_taken", reason=problem, effect="the node keeps the handlers that it has")
        elif self._registry.problem and not problem:
            _log.info("handlers_match_the_file")
        self._registry.problem = problem

    def _note_other_settings(self) -> None:
        pairs = zip(self._at_start.shown(), self._latest.shown(), strict=True)
        keys = [key for (key, was, _), (_, now, _) in pairs if was != now and key not in _TAKEN]
        if keys and keys != self._not_taken:
            _log.warning("settings_not_taken", keys=keys, remedy="restart the node; only handlers change while it runs")
        self._not_taken = keys

    async def _check_resources(self, wanted: HandlerRegistry) -> None:
        """Raise `InUseError` unless every recorded cleanup stays as it is. Nothing is awaited after the last slice."""
        changes = _changes(self._registry, wanted)
        if not changes:
            return
        machine = (await self._gateway.read(Consistency.LINEARIZABLE, timeout_s=READ_TIMEOUT_S)).machine
        after = 0
        while True:
            await self._budget.wait("lists")
            page = machine.cleanups(None, tuple(ResourceState), after, RESOURCES_PER_SLICE)
            for cleanup in (each for resource in page.items for each in resource.cleanups):
                if cleanup.handler in changes:
                    _check_cleanup(cleanup, *changes[cleanup.handler])
            if not (after := page.next_after):
                return


def _changes(
    registry: HandlerRegistry, wanted: HandlerRegistry
) -> Mapping[str, tuple[Registered, Registered | None, Change]]:
    """The handlers that are removed, or whose change may matter to a cleanup."""
    changes = {}
    for old in registry.handlers:
        new = wanted.find(old.settings.name)
        change = Change() if new is None else old.change_to(new)
        if new is None or change != Change():
            changes[old.settings.name] = (old, new, change)
    return changes


def _check_cleanup(cleanup: CleanupSpec, old: Registered, new: Registered | None, change: Change) -> None:
    name = cleanup.handler
    if new is None:
        remedy = "put it back until no resource names it; to remove it anyway, restart the node"
        raise InUseError(name, "", "it was removed, and resources still name it", remedy)
    if change.moved:
        problem = "it has changed, and could send the cleanups of existing resources elsewhere"
        raise InUseError(name, change.moved, problem, _ON_PURPOSE)
    if _target(new, cleanup) != cleanup.target == _target(old, cleanup):
        problem = "the cleanup of an existing resource needs an entry that was removed, or relies on the only entry"
        raise InUseError(name, change.to_compare, problem, _ON_PURPOSE)


def _target(registered: Registered, cleanup: CleanupSpec) -> str | None:
    try:
        return registered.handler.canonical_target(dict(cleanup.parameters))
    except InvalidParametersError:
        return None
