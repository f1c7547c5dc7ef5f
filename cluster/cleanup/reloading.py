"""Reloads the handlers of a running node when its configuration, or a secret, key or certificate file, changes.

Invariants:

- A change is applied completely or not at all. The reason for a rejection is logged once, and stays in the node's
  status. After a rejection, each handler still reloads its own files, so a mistake elsewhere never blocks a rotated
  credential.
- A file is used only if it was unchanged between two polls, and did not change while it was read.
- No change makes a cleanup that was accepted earlier impossible to run, or redirects it to another target (I1, I16).
  If the cluster has a record of a store, changing that store is safe, because the node then disables the handler. For
  other changes, all resources are checked after a linearizable read, right before the handlers are swapped. That check
  may miss a concurrent acquire. Such an acquire counts as made after the change, since no client can know which came
  first.

This module does not deal with comparing stores (`store_comparison`), or with starting and stopping handlers
(`cleanup.registry`).
"""

import asyncio
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import structlog
from msgspec import structs

from garbagetruck.base.backoff import Backoff
from garbagetruck.base.following import FilesVersion, fingerprint_files
from garbagetruck.base.pacing import sleep_in_step
from garbagetruck.base.printing import truncate_message
from garbagetruck.base.reasons import WarningReason
from garbagetruck.cluster.cleanup.references.checks import find_place_problems
from garbagetruck.cluster.cleanup.registry import (
    RETRY_S_MAX,
    RETRY_S_MIN,
    HandlerRegistry,
    Registered,
    WorseReplacementError,
)
from garbagetruck.cluster.config.checks import SettingsError
from garbagetruck.cluster.config.loading import LoadedSettings
from garbagetruck.cluster.config.settings import NodeSettings
from garbagetruck.cluster.errors import OperatingError
from garbagetruck.cluster.gateway import Consistency, Gateway
from garbagetruck.cluster.handlers.blocking import RunBlocking
from garbagetruck.cluster.handlers.interface import ERROR_CHARACTERS_MAX, InvalidParametersError
from garbagetruck.cluster.handlers.settings import HandlerSettings, HandlerSettingsError
from garbagetruck.cluster.machine.records import CleanupSpec, ResourceState
from garbagetruck.cluster.store_comparison import describe_store_change
from garbagetruck.cluster.turns import TurnBudget

LOOK_EVERY_S = 0.5
READ_TIMEOUT_S = 5.0
RESOURCES_PER_SLICE = 250

_RELOADABLE_KEYS = ("handlers", "cleanup.handlers_file")
_PUT_BACK = "put it back until no resource needs it, or restart the node to apply the change anyway"

_log = structlog.get_logger(__name__)


class InUseError(HandlerSettingsError):
    """The new configuration would break or redirect an existing cleanup.

    The reload is not retried until a file changes.
    """


class _ChangedMeanwhile(Exception):
    """A file changed while it was read."""


class HandlerReloader:
    """Polls the configuration files, and applies changes to the handler registry. Runs on the node's main loop.

    `make_registry` may block, and raises `HandlerSettingsError`.
    """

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
        self._keys_needing_restart: Sequence[str] = ()
        """The keys of the settings that have changed in the file, but need a restart to take effect."""
        self._versions: dict[str, FilesVersion] = {}
        """The version of each handler's watched files, as of just before the handler read them."""

    def get_latest(self) -> LoadedSettings:
        """Return the latest valid configuration, even if the node has not applied it."""
        return self._latest

    async def record_file_versions(self) -> None:
        """Record the current versions of the handlers' files.

        Call this before the handlers start, so that no change is missed.
        """
        self._versions = await self._run_blocking(partial(_read_watched_file_versions, self._registry.handlers))

    async def run(self) -> None:
        """Poll the files and reload changes until cancelled.

        The files are always read once at the beginning, because they may have changed while the node started.
        """
        loop = asyncio.get_running_loop()
        before: object = None
        tried: object = None
        backoff = Backoff(RETRY_S_MIN, RETRY_S_MAX)
        again_at_s = float("inf")
        while True:
            await sleep_in_step(LOOK_EVERY_S)
            read_versions = partial(_read_file_versions, self._latest, self._registry.handlers)
            found = await self._run_blocking(read_versions)
            is_stable = found == before
            if is_stable and (found != tried or loop.time() >= again_at_s):
                if found != tried:
                    backoff.reset()
                is_settled = await self._reload(read_versions, found)
                tried = found
                again_at_s = float("inf") if is_settled else loop.time() + backoff.next_s()
            before = found

    async def _reload(self, read_versions: Callable[[], object], found: object) -> bool:
        """Apply the changes in the files, or report why that failed. Return False if the reload should be retried."""
        errors: list[Exception | None] = []
        if self._at_start.files:
            errors.append(await self._try_apply_handler_settings(self._read_configuration, read_versions, found))
        is_configuration_applied = errors == [None]
        if not is_configuration_applied:
            names = self._registry.names
            errors += [
                await self._try_apply_handler_settings(
                    partial(self._read_secrets, each), read_versions, found, only=each
                )
                for each in names
            ]
        failed = [each for each in errors if each is not None]
        if not any(isinstance(each, _ChangedMeanwhile) for each in failed):
            self._report_reload_result(failed[0] if failed else None)
        return all(isinstance(each, InUseError) for each in failed)

    async def _try_apply_handler_settings(
        self,
        read: Callable[[], Mapping[str, HandlerSettings]],
        read_versions: Callable[[], object],
        found: object,
        only: str = "",
    ) -> Exception | None:
        """Switch to the handler settings that the function `read` returns. Return the error, or None on success.

        Handlers whose watched files have changed are recreated too. If `only` names a handler, only that one is
        recreated for this reason. `found` is the earlier result of `read_versions()`. If a file changes during the
        switch, the two no longer match, and the switch is abandoned.
        """
        registry = self._registry
        try:
            versions = await self._run_blocking(partial(_read_watched_file_versions, registry.handlers))
            renew = {name for name, each in versions.items() if each != self._versions.get(name) and only in ("", name)}
            handlers = await self._run_blocking(read)
            have = [each.settings for each in registry.handlers]
            want = [*handlers.values()]
            if not renew and have == want and repr(have) == repr(want):  # `repr` also compares the order of roots
                return None
            settings = replace(self._at_start.settings, handlers=handlers)
            wanted = await self._run_blocking(partial(self._make_registry, settings))
            if not only:  # a problem of a place must not keep a rotated secret from being read
                await self._run_blocking(partial(_require_valid_places, wanted))
            versions = await self._run_blocking(partial(_read_watched_file_versions, wanted.handlers))
            if await self._run_blocking(read_versions) != found:
                return _ChangedMeanwhile()
            await registry.replace_handlers(
                wanted, partial(self._require_existing_cleanups_unaffected, wanted), renew=renew
            )
        except Exception as error:  # noqa: BLE001 - all nodes read the same file, so a bad one must not crash them
            return error
        if only:
            self._versions = self._versions | {only: versions[only]}
        else:
            self._versions = versions
        return None

    def _read_configuration(self) -> Mapping[str, HandlerSettings]:
        """Read the configuration files again, and return the handlers' settings. Does blocking I/O."""
        self._latest = self._at_start.read_again()
        self._warn_if_restart_needed()
        return self._latest.settings.handlers

    def _read_secrets(self, name: str) -> Mapping[str, HandlerSettings]:
        """Return the settings of the running handlers, with the secrets of the handler `name` read again.

        Does blocking I/O.
        """
        handlers = {each.settings.name: each.settings for each in self._registry.handlers}
        if (read_again := handlers[name].read_again) is not None:
            handlers[name] = replace(handlers[name], options=read_again())
        return handlers

    def _report_reload_result(self, error: Exception | None) -> None:
        """Publish the result of a reload in the node's status, and log it if it differs from the previous result."""
        problem = "" if error is None else truncate_message(_describe_reload_error(error), ERROR_CHARACTERS_MAX)
        if problem and problem != self._registry.problem:
            _log.error("handlers_not_taken", reason=problem, effect="the node keeps its current handlers")
        elif self._registry.problem and not problem:
            _log.info("handlers_match_the_file")
        self._registry.problem = problem
        self._registry.problem_reason = None if error is None else _warning_reason_for_error(error)

    def _warn_if_restart_needed(self) -> None:
        """Log a warning if settings have changed that only a restart can apply."""
        pairs = zip(self._at_start.format_values(), self._latest.format_values(), strict=True)
        keys = [key for (key, was, _), (_, now, _) in pairs if was != now and key not in _RELOADABLE_KEYS]
        if keys and keys != self._keys_needing_restart:
            _log.warning(
                "settings_not_taken",
                keys=keys,
                remedy="restart the node; only changes to handlers are applied without a restart",
            )
        self._keys_needing_restart = keys

    async def _require_existing_cleanups_unaffected(self, wanted: HandlerRegistry) -> None:
        """Raise `InUseError` if switching to `wanted` would break or redirect the cleanup of an existing resource.

        The resources are checked page by page. Nothing is awaited after the last page, so the caller can swap the
        handlers before the state changes again.
        """
        changes = dict(_find_risky_changes(self._registry, wanted))
        if not changes:
            return
        machine = (await self._gateway.read(Consistency.LINEARIZABLE, timeout_s=READ_TIMEOUT_S)).machine
        after = 0
        while True:
            await self._budget.wait("lists")
            page = machine.cleanups(None, tuple(ResourceState), after, RESOURCES_PER_SLICE)
            for cleanup in (each for resource in page.items for each in resource.cleanups):
                if cleanup.handler in changes:
                    _require_cleanup_unaffected(cleanup, *changes[cleanup.handler])
            after = page.next_after
            if not after:
                return


def _require_valid_places(wanted: HandlerRegistry) -> None:
    """Raise `HandlerSettingsError` if a place whose files rows hold is declared wrongly. Does blocking I/O."""
    for problem in find_place_problems(wanted):
        raise problem


def _read_file_versions(loaded: LoadedSettings, running: Sequence[Registered]) -> object:
    """Return a value that changes whenever the configuration, a secret or a handler's watched file does.

    Does blocking I/O.
    """
    declared = (*loaded.settings.handlers.values(), *(each.settings for each in running))
    secrets = sorted({Path(file) for each in declared for file in each.secret_files()})
    return fingerprint_files([*loaded.files, *secrets]), _read_watched_file_versions(running)


def _read_watched_file_versions(handlers: Sequence[Registered]) -> dict[str, FilesVersion]:
    """Return the version of each handler's watched files, by handler name. Does blocking I/O."""
    return {each.settings.name: fingerprint_files(map(Path, each.files)) for each in handlers}


def _describe_reload_error(error: Exception) -> str:
    if isinstance(error, SettingsError | HandlerSettingsError):
        return "; ".join(str(error).splitlines())
    if isinstance(error, OperatingError):
        return "no leader confirms which resources still use the changed handlers; the node will try again"
    return f"the configuration cannot be read: {type(error).__name__}"


def _warning_reason_for_error(error: Exception) -> WarningReason:
    if isinstance(error, InUseError):
        return WarningReason.HANDLER_IN_USE
    if isinstance(error, WorseReplacementError) and error.reason:
        return error.reason
    return WarningReason.HANDLERS_NOT_TAKEN


_Change = tuple[Registered, Registered | None, str]
"""A change of one handler, as (old handler, new handler, description of how their stores differ).

The new handler is None if the handler was removed. The description is "" if the stores are the same.
"""


def _find_risky_changes(registry: HandlerRegistry, wanted: HandlerRegistry) -> Iterator[tuple[str, _Change]]:
    """Yield (name, change) for each handler whose removal or change could break existing cleanups.

    If the cluster has a record of a handler's store, a change to that store is not yielded. Such a change is safe,
    because the node detects the mismatch with the record and disables the handler.
    """
    for old in registry.handlers:
        name = old.settings.name
        if (new := wanted.find(name)) is None:
            yield name, (old, None, "")
        elif not new.has_same_options(old):
            before = {each.name: structs.replace(each, id="") for each in registry.get_stores(old)}
            found = (
                describe_store_change(before[each.name], each)
                for each in registry.get_stores(new)
                if each.name in before
            )
            moved = next(filter(None, found), "")
            if moved:
                is_risky = not registry.is_recorded(name)
            else:
                # `repr` masks secrets, so a rotated secret does not count as a change.
                is_risky = repr(new.settings.options) != repr(old.settings.options)
            if is_risky:
                yield name, (old, new, moved)


def _require_cleanup_unaffected(cleanup: CleanupSpec, old: Registered, new: Registered | None, moved: str) -> None:
    """Raise `InUseError` if replacing the handler `old` with `new` would break or redirect this cleanup."""
    name = cleanup.handler
    if new is None:
        raise InUseError(name, "", "the handler was removed, but resources still name it", _PUT_BACK)
    if moved:
        raise InUseError(name, "", f"{moved}, but resources still use this handler", _PUT_BACK)
    if (target := _derive_target_or_none(old, cleanup)) is not None and _derive_target_or_none(new, cleanup) != target:
        problem = (
            "this change would break the cleanup of an existing resource, which names a removed entry (such as a root"
            " or a statement), or relies on a default entry that has changed"
        )
        raise InUseError(name, "", problem, _PUT_BACK)


def _derive_target_or_none(registered: Registered, cleanup: CleanupSpec) -> str | None:
    try:
        return registered.handler.canonical_target(dict(cleanup.parameters))
    except InvalidParametersError:
        return None
