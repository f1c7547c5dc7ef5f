"""Finds the settings that are given, but have no effect, by the declarations in `effects.py`. Nothing here does I/O.

A setting that is switched off, as by `false` or `0s`, asks for nothing, and is never reported. A switch that is
on by default is reported only if it is off.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, Sequence
from operator import attrgetter
from typing import Any

from garbagetruck.cluster.config.checks import Problem
from garbagetruck.cluster.config.effects import HANDLER_LIMITS, SETTINGS, find_option_needs
from garbagetruck.cluster.config.loading import DEFAULT, LoadedSettings, list_settings
from garbagetruck.cluster.config.settings import NodeSettings
from garbagetruck.cluster.config.tables import handler_to_table
from garbagetruck.cluster.handlers.effects import Need, Table
from garbagetruck.cluster.handlers.settings import HandlerSettings

_RESTART = Need[NodeSettings](
    is_met=lambda _: False, because="the node still runs with the settings of its start", remedy="restart the node"
)
_ON_BY_DEFAULT = ("storage.migrate", "embargo_after_success", "path_style")


def find_ineffective_settings(loaded: LoadedSettings, running: NodeSettings) -> Iterator[Problem]:
    """Yield one warning for each cause that leaves given settings without effect.

    `running` is what the node works with. It differs from `loaded` if the file has changed since the node started.
    """
    keys_by_need = defaultdict[Need[Any], list[str]](list)
    for leaf in list_settings():
        origin = loaded.origins[leaf.key]
        value = attrgetter(".".join(leaf.path))(loaded.settings)
        if origin == DEFAULT or not _asks_for_something(leaf.key, value):
            continue
        need = _find_unmet(SETTINGS[leaf.key], loaded.settings)
        if need is None and _find_unmet(SETTINGS[leaf.key], running):
            need = _RESTART
        if need is not None:
            keys_by_need[need].append(leaf.key if origin.source == "file" else f"{leaf.key} ({origin})")
    return (_build_warning(keys, need) for need, keys in keys_by_need.items())


def find_unused_routes(settings: NodeSettings, member_ids: Collection[str]) -> Iterator[Problem]:
    """Yield a warning for each route that leads to none of the other members."""
    node = settings.node
    others = set(member_ids) - {node.id}
    for key, routes in (("node.raft_routes", node.raft_routes), ("node.peer_routes", node.peer_routes)):
        for member_id in sorted(routes.keys() - others):
            problem = f"the route to {member_id} has no effect, because no other member has that id"
            yield Problem(key, problem, "correct the id, or remove the route")


def find_ineffective_options(handler: HandlerSettings, node: NodeSettings, *, built_in: bool) -> Iterator[Problem]:
    """Yield a warning for each limit or option of a handler that has no effect. Its options must be valid."""
    table = {**handler_to_table(handler), **handler.options_with_secrets()}
    unmet: dict[str, Need[Any] | None] = {
        key: _find_unmet(needs, (handler, node)) for key, needs in HANDLER_LIMITS.items() if key in table
    }
    for pattern, needs in find_option_needs(handler.kind).items() if built_in else ():
        *path, option = pattern.split(".")
        for where, inner in _find_inner_tables(table, path):
            if option in inner and _asks_for_something(option, inner[option]):
                key = f"{where}{option}"
                unmet[key] = unmet.get(key) or _find_unmet(needs, inner)
    return (_build_warning([f"handlers.{handler.name}.{key}"], need) for key, need in unmet.items() if need)


def _find_inner_tables(table: Table, path: Sequence[str], where: str = "") -> Iterator[tuple[str, Table]]:
    """Yield each table that `path` leads to, together with the start of its options' keys."""
    if not path:
        yield where, table
        return
    for name, value in table.items():
        inner = {str(at): each for at, each in enumerate(value)} if isinstance(value, list) else value
        if path[0] in ("*", name) and isinstance(inner, Mapping):
            yield from _find_inner_tables(inner, path[1:], f"{where}{name}.")


def _asks_for_something(key: str, value: object) -> bool:
    return not value if key in _ON_BY_DEFAULT else bool(value)


def _find_unmet[SubjectT](needs: Sequence[Need[SubjectT]], subject: SubjectT) -> Need[SubjectT] | None:
    return next((each for each in needs if not each.is_met(subject)), None)


def _build_warning(keys: Sequence[str], need: Need[Any]) -> Problem:
    verb = "has" if len(keys) == 1 else "have"
    return Problem(", ".join(keys), f"{verb} {need.lack}, because {need.because}", need.remedy)
