"""The gate that keeps a node from serving until its cluster has a feature level that this version serves.

The state machine replays every level, because that is how old data opens. All other code takes the features of
`LEVEL_SERVED_MIN` as given. So a cluster with a lower level first adopts a newer one, which its leader proposes as soon
as every voter has registered with this version, or has been removed.

Invariants, while the gate is closed:
- The node is not ready, and its API answers only the calls that show and change the members, or save the state.
- If the node leads, it starts no cleanup, and cluster time stands still, because no holder could renew (I7).

The gate never closes again, because the level in use never falls. A running member with a lower level does not get as
far as the gate: its connections are refused (`raft/connections.py`).
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

import structlog

from garbagetruck.base.commands import PROGRAM, format_inline
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import features
from garbagetruck.cluster.machine.records.levels import LEVEL_SERVED_MIN

WARN_AFTER_S = 5.0
"""How long the gate must be closed before the first warning. Nodes that are started together take less time."""
WARN_AGAIN_S = 60.0
REFUSING = (
    "this node has refused members from before version 0.8, so it does not see whether they serve: stop every node, and"
    " start all with this version and without node.feature_level; or start this one with its old version again"
)

_log = structlog.get_logger(__name__)


@dataclass(kw_only=True)
class LevelGate:
    """Tells whether this node may serve, and why not. It runs on the node's main loop."""

    machine: Machine
    has_caught_up: Callable[[], bool]
    """Returns True once this node's member records are known to be current."""
    has_refused_old_member: Callable[[], bool]

    def is_open(self) -> bool:
        return self.machine.level_used >= LEVEL_SERVED_MIN

    def reason_closed(self) -> str:
        """Return why this node does not serve yet, or "" if the gate is open."""
        if self.is_open():
            return ""
        return self._advise_on_old_members() or "this node has not caught up with the cluster yet"

    async def warn_while_closed(self) -> None:
        """Log every minute which members hold the cluster back. Return once the gate is open."""
        await asyncio.sleep(WARN_AFTER_S)
        while not self.is_open():
            if advice := self._advise_on_old_members():
                _log.warning("waiting_for_upgrade", what_to_do=advice)
            await asyncio.sleep(WARN_AGAIN_S)

    def _advise_on_old_members(self) -> str:
        """Return what to do about the members that keep the level too low, or "" if none is known to."""
        if not self.has_caught_up():
            return REFUSING if self.has_refused_old_member() else ""
        behind = features.members_below_level(self.machine.members(), LEVEL_SERVED_MIN)
        if not behind:
            return ""
        removal = format_inline(PROGRAM, "member", "remove", "ID")
        return (
            f"the cluster has feature level {self.machine.feature_level}, but this version needs {LEVEL_SERVED_MIN}:"
            f" start {', '.join(behind)} with this version, and without node.feature_level; remove a member that is"
            f" lost for good with {removal}"
        )
