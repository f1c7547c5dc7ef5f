"""The configuration of chaos nodes: the proxies' addresses, and small bounds that a short run reaches."""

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
"""By section."""
SETTINGS: Settings = {
    # Small ones, so that segments are finished and snapshots taken within a short run.
    "raft": {"segment_bytes": 1 << 18, "snapshot_entries": 1_000, "free_bytes_alarm": 0},
    "node": {"drain_timeout": "5s"},
    # A claim whose executor was killed lasts until a second after its deadline.
    "cleanup": {"attempt_timeout": "2s"},
}
CALM: Settings = {
    "raft": {"election_timeout_min": "1500ms", "election_timeout_max": "2500ms", "leader_fallback": "1500ms"}
}
"""For scenarios in which the leader must stay: a busy machine stalls for longer than the default timeouts."""
PRODUCTION: Settings = {
    "raft": {name: getattr(RaftSettings(), name) for name in ("segment_bytes", "snapshot_entries")},
    "node": {f"{kind.value}_routes": [] for kind in ConnectionKind},
}
"""For scenarios that measure: the default sizes, and no proxies between the nodes."""


def reconfigure(
    node: layout.LocalNode, network: Network, *, others: Sequence[str], founders: int, vault: Path, settings: Settings
) -> None:
    """Configure a node's members, the vault, and the proxies to its peers. Its listen addresses stay."""
    content = tomlkit.parse(node.config.read_text(encoding="utf-8")).unwrap()
    content["cluster"]["members"] = content["cluster"]["members"][:founders]
    for kind in ConnectionKind:
        ways = [f"{each}={network.address(node.id, each, kind)}" for each in others]
        content["node"][f"{kind.value}_routes"] = ways
    content["handlers"]["vault"] = {"kind": vault_handler.KIND, "folder": str(vault)}
    for section, values in (*SETTINGS.items(), *settings.items()):
        content.setdefault(section, {}).update(values)
    node.config.write_text(tomlkit.dumps(content), encoding="utf-8")
