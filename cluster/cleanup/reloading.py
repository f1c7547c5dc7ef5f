"""Takes a change of the handlers while the node runs: in the configuration, or in a secret, key or certificate.

Invariants:

- A change is taken as a whole or not at all. Why it was not is logged once, and stays in the node's status. Even then
  each handler follows its own files, so that no mistake elsewhere holds up a rotated credential.
- A file is read only when it has stayed the same between two looks, and while it was read.
- No change strands a cleanup that was acknowledged before the file changed, or sends it elsewhere (I1, I16). A store
  that the cluster has recorded may change, because the node then cleans nothing there. For the rest, the resources are
  searched after a linearizable read, right before the handlers are exchanged. An acquire that runs at the same time
  may be missed, and counts as made after the change: no client knows which came first.

Must not know: how stores are compared (`store_comparison`), how handlers start and stop (`cleanup.registry`).
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import structlog
from msgspec import structs

from garbagetruck.base.backoff import Backoff
from garbagetruck.base.following import FilesVersion, version_of
from garbagetruck.base.printing import shortened
from garbagetruck.base.reasons import WarningReason, reason_of
from garbagetruck.cluster.cleanup.registry import RETRY_S_MAX, RETRY_S_MIN, HandlerRegistry, Registered
from garbagetruck.cluster.config.checks import SettingsError
from garbagetruck.cluster.config.loading import LoadedSettings
from garbagetruck.cluster.config.settings import NodeSettings
from garbagetruck.cluster.errors import OperatingError
from garbagetruck.cluster.gateway import Consistency, Gateway
from garbagetruck.cluster.handlers.blocking import RunBlocking
from garbagetruck.cluster.handlers.interface import ERROR_CHARACTERS_MAX, InvalidParametersError
from garbagetruck.cluster.handlers.settings import HandlerSettings, HandlerSettingsError
from garbagetruck.cluster.machine.model import CleanupSpec, ResourceState
from garbagetruck.cluster.store_comparison import difference
from garbagetruck.cluster.turns import TurnBudget

LOOK_EVERY_S = 0.5
READ_TIMEOUT_S = 5.0
RESOURCES_PER_SLICE = 250

_TAKEN = ("handlers", "cleanup.handlers_file")
_PUT_BACK = "put it back until no resource needs it, or restart the node to take it anyway"

_log = structlog.get_logger(__name__)


class InUseError(HandlerSettingsError):
    """The change would strand or misdirect a recorded cleanup. It is not tried again until a file changes."""


class _ChangedMeanwhile(Exception):
    """A file changed while it was read."""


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
        self._versions: dict[str, FilesVersion] = {}
        """Of each handler's own files, from before it read them."""

    async def note_files(self) -> None:
        """Call it before the handlers start, so that no change is missed."""
        self._versions = await self._run_blocking(partial(_versions_of, self._registry.handlers))

    async def run(self) -> None:
        """Follow the files until cancelled. The first look reads them, since they may have changed during the start."""
        loop = asyncio.get_running_loop()
        before: object = None
        tried: object = None
        backoff = Backoff(RETRY_S_MIN, RETRY_S_MAX)
        again_at_s = float("inf")
        while True:
            await asyncio.sleep(LOOK_EVERY_S)
            look = partial(_look, self._latest, self._registry.handlers)
            found = await self._run_blocking(look)
            if found == before and (found != tried or loop.time() >= again_at_s):
                if found != tried:
                    backoff.reset()
                is_settled = await self._follow(look, found)
                tried = found
                again_at_s = float("inf") if is_settled else loop.time() + backoff.next_s()
            before = found

    async def _follow(self, look: Callable[[], object], found: object) -> bool:
        """Take what has changed, or report why not. Returns False if another try may end differently."""
        errors = [await self._take(self._read_configuration, look, found)] if self._at_start.files else []
        if errors != [None]:
            names = self._registry.names
            errors += [await self._take(partial(self._read_secrets, each), look, found, only=each) for each in names]
        failed = [each for each in errors if each is not None]
        if not any(isinstance(each, _ChangedMeanwhile) for each in failed):
            self._report(failed[0] if failed else None)
        return all(isinstance(each, InUseError) for each in failed)

    async def _take(
        self,
        read: Callable[[], Mapping[str, HandlerSettings]],
        look: Callable[[], object],
        found: object,
        only: str = "",
    ) -> Exception | None:
        """Take the handlers that `read` gives, and renew those whose own files have changed, or `only` one of them."""
        registry = self._registry
        try:
            versions = await self._run_blocking(partial(_versions_of, registry.handlers))
            renew = {name for name, each in versions.items() if each != self._versions.get(name) and only in ("", name)}
            handlers = await self._run_blocking(read)
            have, want = [each.settings for each in registry.handlers], [*handlers.values()]
            if not renew and have == want and repr(have) == repr(want):  # the order of roots counts, too
                return None
            settings = replace(self._at_start.settings, handlers=handlers)
            wanted = await self._run_blocking(partial(self._make_registry, settings))
            versions = await self._run_blocking(partial(_versions_of, wanted.handlers))
            if await self._run_blocking(look) != found:
                return _ChangedMeanwhile()
            await registry.change_to(wanted, partial(self._check_resources, wanted), renew=renew)
        except Exception as error:  # noqa: BLE001 - all nodes read the same file, and none may die of it
            return error
        self._versions = self._versions | {only: versions[only]} if only else versions
        return None

    def _read_configuration(self) -> Mapping[str, HandlerSettings]:
        """Blocks."""
        self._latest = self._at_start.read_again()
        self._note_other_settings()
        return self._latest.settings.handlers

    def _read_secrets(self, name: str) -> Mapping[str, HandlerSettings]:
        """The running handlers, one of them with its secrets as they are now. Blocks."""
        handlers = {each.settings.name: each.settings for each in self._registry.handlers}
        if (read_again := handlers[name].read_again) is not None:
            handlers[name] = replace(handlers[name], options=read_again())
        return handlers

    def _report(self, error: Exception | None) -> None:
        problem = "" if error is None else shortened(_problem_of(error), ERROR_CHARACTERS_MAX)
        if problem and problem != self._registry.problem:
            _log.error("handlers_not_taken", reason=problem, effect="the node keeps the handlers that it has")
        elif self._registry.problem and not problem:
            _log.info("handlers_match_the_file")
        self._registry.problem = problem
        self._registry.problem_reason = None if error is None else _reason_for(error)

    def _note_other_settings(self) -> None:
        pairs = zip(self._at_start.shown(), self._latest.shown(), strict=True)
        keys = [key for (key, was, _), (_, now, _) in pairs if was != now and key not in _TAKEN]
        if keys and keys != self._not_taken:
            _log.warning("settings_not_taken", keys=keys, remedy="restart the node; only handlers change while it runs")
        self._not_taken = keys

    async def _check_resources(self, wanted: HandlerRegistry) -> None:
        """Raise `InUseError` unless every recorded cleanup stays as it is. Nothing is awaited after the last slice."""
        changes = dict(_changes(self._registry, wanted))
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


def _look(loaded: LoadedSettings, running: Sequence[Registered]) -> object:
    """The version of the configuration, of its secrets, and of the running handlers' files. Blocks."""
    declared = (*loaded.settings.handlers.values(), *(each.settings for each in running))
    secrets = sorted({Path(file) for each in declared for file in each.secret_files()})
    return version_of([*loaded.files, *secrets]), _versions_of(running)


def _versions_of(handlers: Sequence[Registered]) -> dict[str, FilesVersion]:
    """The version of the files that each handler reads by itself. Blocks."""
    return {each.settings.name: version_of(map(Path, each.files)) for each in handlers}


def _problem_of(error: Exception) -> str:
    if isinstance(error, SettingsError | HandlerSettingsError):
        return "; ".join(str(error).splitlines())
    if isinstance(error, OperatingError):
        return "no leader confirms which resources name the changed handlers; it is tried again"
    return f"it cannot be read: {type(error).__name__}"


def _reason_for(error: Exception) -> WarningReason:
    if isinstance(error, InUseError):
        return WarningReason.HANDLER_IN_USE
    if isinstance(error, HandlerSettingsError) and (reason := reason_of(error.problem)):
        return reason
    return WarningReason.HANDLERS_NOT_TAKEN


_Change = tuple[Registered, Registered | None, str]
"""A handler, its successor, and how its stores differ."""


def _changes(registry: HandlerRegistry, wanted: HandlerRegistry) -> Iterator[tuple[str, _Change]]:
    """The handlers that are removed, or whose change may matter to a cleanup and is not left to the record."""
    for old in registry.handlers:
        name = old.settings.name
        if (new := wanted.find(name)) is None:
            yield name, (old, None, "")
        elif not new.is_like(old):
            before = {each.name: structs.replace(each, id="") for each in registry.stores_of(old)}
            found = (difference(before[each.name], each) for each in registry.stores_of(new) if each.name in before)
            moved = next(filter(None, found), "")
            has_other_options = repr(new.settings.options) != repr(old.settings.options)  # secrets do not show
            if not registry.is_recorded(name) if moved else has_other_options:
                yield name, (old, new, moved)


def _check_cleanup(cleanup: CleanupSpec, old: Registered, new: Registered | None, moved: str) -> None:
    name = cleanup.handler
    if new is None:
        raise InUseError(name, "", "it was removed, and resources still name it", _PUT_BACK)
    if moved:
        raise InUseError(name, "", f"{moved}; resources name it, and its store is not recorded yet", _PUT_BACK)
    if (target := _target(old, cleanup)) is not None and _target(new, cleanup) != target:
        problem = "the cleanup of an existing resource needs an entry that was removed, or relies on the only entry"
        raise InUseError(name, "", problem, _PUT_BACK)


def _target(registered: Registered, cleanup: CleanupSpec) -> str | None:
    try:
        return registered.handler.canonical_target(dict(cleanup.parameters))
    except InvalidParametersError:
        return None
