"""Puts a running node's warnings about settings without effect into its log and its status.

They travel in the node's status, and never enter the replicated state. They leave the cluster healthy.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace

import structlog

from garbagetruck.base.pacing import sleep_in_step
from garbagetruck.base.printing import printable, truncate_message
from garbagetruck.cluster.access.ineffective import find_unknown_namespaces
from garbagetruck.cluster.config.loading import LoadedSettings
from garbagetruck.cluster.node.compose import NodeParts
from garbagetruck.cluster.node.ineffective import find_ineffective_grants, list_ineffective_settings

LOOK_EVERY_S = 1.0
WARNINGS_MAX = 20
"""The most such warnings in one node's status. The log has all of them."""
WARNING_CHARACTERS_MAX = 1_000

_log = structlog.get_logger(__name__)


class IneffectiveSettingsWatch:
    """Keeps a node's warnings about settings without effect up to date, and logs each new one.

    It runs on the node's main loop. `get_latest` returns the configuration as the node last read it. `at_start` has
    further warnings, which last as long as the process.
    """

    def __init__(self, node: NodeParts, get_latest: Callable[[], LoadedSettings], at_start: Sequence[str] = ()) -> None:
        self._at_start = at_start
        self._node = node
        self._get_latest = get_latest
        self._sources: tuple[object, ...] = ()
        """What the warnings were last derived from."""
        self._logged: Sequence[str] = ()

    async def run(self) -> None:
        """Look for changes until cancelled."""
        while True:
            await sleep_in_step(LOOK_EVERY_S)
            self.refresh()

    def refresh(self) -> None:
        """Derive the warnings again if the configuration, the handlers, the grants or the cluster have changed."""
        try:
            self._refresh()
        except Exception:  # noqa: BLE001 - a warning must never end a node, as all nodes read the same files
            _log.exception("settings_not_checked")

    def _refresh(self) -> None:
        core = self._node.core
        handlers = self._node.world.handlers.handlers
        loaded = self._get_latest()
        member_ids = {each.id for each in core.directory.places}
        of_namespaces = self._list_unknown_namespaces()
        sources = (loaded, handlers, core.access.grants, core.access.grant_warnings, member_ids, of_namespaces)
        if sources == self._sources:
            return
        self._sources = sources
        running = replace(self._node.settings, handlers={each.settings.name: each.settings for each in handlers})
        warnings = [
            *self._at_start,
            *list_ineffective_settings(loaded, running, handlers, member_ids),
            *find_ineffective_grants(core.access.grants, running),
            *of_namespaces,
        ]
        for each in warnings:
            if each not in self._logged:
                _log.warning("settings", warning=each)
        self._logged = warnings
        self._node.setting_warnings = _fit_into_status([*warnings, *core.access.grant_warnings])

    def _list_unknown_namespaces(self) -> list[str]:
        core = self._node.core
        has_caught_up = core.enrolment.registered
        if not has_caught_up or self._node.settings.access.mode == "off":
            return []
        return [*find_unknown_namespaces(core.access.grants, lambda name: core.machine.namespace(name) is not None)]


def _fit_into_status(warnings: Sequence[str]) -> tuple[str, ...]:
    shown = [truncate_message(printable(each), WARNING_CHARACTERS_MAX) for each in warnings[:WARNINGS_MAX]]
    if len(warnings) > WARNINGS_MAX:
        shown.append(f"{len(warnings):,} settings have no effect in all; the node's log names the others")
    return tuple(shown)
