"""Decides what must wait because the cluster may have lost writes (I9, I18).

Writes are lost when a cluster is restored from a backup, when every disk is rolled back, or when a new cluster takes
over the roots of an earlier one. A lost lease ends by itself, so cleanups wait for some time. A lost keep never ends,
so they wait for an operator.

Invariant: these rules only put a deletion off.

Files, from the top:
- `quarantine` makes cleanups wait after a restore, until every lost lease would have ended.
- `lost_ttls` finds out how long that is.
- `doubts` tracks the resources whose keep a restore may have lost.
- `root_conflicts` records the roots that show writes which the log lacks.
- `reused_roots` stops cleanups if an earlier cluster with the same id has used a root.
- `queries` answers the node's questions.

The restore itself is in `restoring`. The stored records are in `records/restores.py` and `records/roots.py`.
"""

from garbagetruck.cluster.machine.lost_writes import lost_ttls
from garbagetruck.cluster.machine.lost_writes.doubts import (
    approve_cleanups_in_namespace,
    build_index,
    is_in_doubt,
    on_deletion_ordered,
    on_lease_attached,
    on_row_dropped,
    put_namespaces_in_doubt,
    update_index,
)
from garbagetruck.cluster.machine.lost_writes.quarantine import (
    can_end_wait_early,
    end_wait_early,
    is_in_quarantine,
    is_restore_recent,
    on_cleanups_resumed,
    set_waits_after_restore,
    wait_end_ms,
    wait_left_ms,
)
from garbagetruck.cluster.machine.lost_writes.queries import LostWriteQueries
from garbagetruck.cluster.machine.lost_writes.reused_roots import (
    REUSED_ROOT_MESSAGE,
    is_blocked_by_reused_root,
    record_reuse,
)
from garbagetruck.cluster.machine.lost_writes.root_conflicts import record_root_conflict

__all__ = [
    # The cluster is restored, or a snapshot is loaded.
    "set_waits_after_restore",
    "put_namespaces_in_doubt",
    "build_index",
    "lost_ttls",
    # The leader finds that a root shows lost writes.
    "record_root_conflict",
    "record_reuse",
    # A resource is leased, created or changed.
    "on_lease_attached",
    "on_row_dropped",
    "update_index",
    # An operator decides.
    "on_cleanups_resumed",
    "on_deletion_ordered",
    "can_end_wait_early",
    "end_wait_early",
    "approve_cleanups_in_namespace",
    # A claim is proposed, or a wait is explained.
    "is_in_quarantine",
    "is_in_doubt",
    "is_blocked_by_reused_root",
    "REUSED_ROOT_MESSAGE",
    "wait_left_ms",
    "wait_end_ms",
    "is_restore_recent",
    # The node asks.
    "LostWriteQueries",
]
