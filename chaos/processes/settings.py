"""The configuration of chaos nodes: routes through the proxies, and limits small enough for a short run to reach."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import tomlkit

from garbagetruck.chaos.processes import vault_handler
from garbagetruck.chaos.processes.network import Network
from garbagetruck.chaos.processes.node_proxies import ConnectionKind
from garbagetruck.cluster.local import layout
from garbagetruck.cluster.raft.settings import RaftSettings

Settings = Mapping[str, Mapping[str, Any]]
"""Node settings, as a mapping from each section of the configuration file to its keys and values."""
SETTINGS: Settings = {
    # The limits are small, so that even a short run fills journal segments and takes snapshots.
    "raft": {"segment_bytes": 1 << 18, "snapshot_entries": 1_000, "free_bytes_alarm": 0},
    "node": {"drain_timeout": "5s"},
    # If a leader is killed during a cleanup, the retry must wait for this timeout plus a second, so it is kept short.
    "cleanup": {"attempt_timeout": "2s"},
}
CALM: Settings = {
    "raft": {"election_timeout_min": "1500ms", "election_timeout_max": "2500ms", "leader_fallback": "1500ms"}
}
"""Longer election timeouts, for scenarios in which the leader must not change.

A busy machine can stall for longer than the default timeouts.
"""
PRODUCTION: Settings = {
    "raft": {name: getattr(RaftSettings(), name) for name in ("segment_bytes", "snapshot_entries")},
    "node": {f"{kind.value}_routes": [] for kind in ConnectionKind},
}
"""Settings for scenarios that measure performance: the default sizes, and no proxies between the nodes."""


def rewrite_node_config(
    node: layout.LocalNode, network: Network, *, others: Sequence[str], founders: int, vault: Path, settings: Settings
) -> None:
    """Rewrite a node's configuration file for a chaos run. The node's listen addresses are not changed.

    This sets the founding members, the routes through the proxies, the handler of the test store (`vault`), and the
    given `settings`.
    """
    content = tomlkit.parse(node.config.read_text(encoding="utf-8")).unwrap()
    content["cluster"]["members"] = content["cluster"]["members"][:founders]
    for kind in ConnectionKind:
        routes = [f"{each}={network.address(node.id, each, kind)}" for each in others]
        content["node"][f"{kind.value}_routes"] = routes
    content["handlers"]["vault"] = {"kind": vault_handler.KIND, "folder": str(vault)}
    for section, values in (*SETTINGS.items(), *settings.items()):
        content.setdefault(section, {}).update(values)
    node.config.write_text(tomlkit.dumps(content), encoding="utf-8")
