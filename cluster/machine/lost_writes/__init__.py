"""The doubts that delay a cleanup."""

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
from garbagetruck.cluster.machine.lost_writes.lost_ttls import (
    CLUSTER,
    Ttl,
    longest_ttl_by_namespace,
    longest_wait_ms,
    ttls_in_operations,
    ttls_in_state,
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
    "CLUSTER",
    "LostWriteQueries",
    "REUSED_ROOT_MESSAGE",
    "Ttl",
    "approve_cleanups_in_namespace",
    "build_index",
    "can_end_wait_early",
    "end_wait_early",
    "is_blocked_by_reused_root",
    "is_in_doubt",
    "is_in_quarantine",
    "is_restore_recent",
    "longest_ttl_by_namespace",
    "longest_wait_ms",
    "on_cleanups_resumed",
    "on_deletion_ordered",
    "on_lease_attached",
    "on_row_dropped",
    "put_namespaces_in_doubt",
    "record_reuse",
    "record_root_conflict",
    "set_waits_after_restore",
    "ttls_in_operations",
    "ttls_in_state",
    "update_index",
    "wait_end_ms",
    "wait_left_ms",
]
