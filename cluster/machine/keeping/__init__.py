"""Decides what is *kept*: permanent, and not cleaned until its namespace *unkeeps* it or erases it (I14).

The cluster forgets a kept resource, but remembers short hashes (*fingerprints*) of its name and targets. So a later
lease on the same file cannot delete it by accident.

Keeps are remembered only within a memory budget. Beyond it the oldest are forgotten, and with a budget of 0 none is
recorded. A forgotten keep deletes nothing, but it no longer protects its target from a later lease with a cleanup.

Invariants:
- A keep is never refused for lack of memory, because the target would then be deleted.
- A remembered keep protects its target from the cleanups of every namespace. It also blocks the cleanup of a folder
  around the target, but not the cleanups of things within it. Only its own namespace can unkeep or erase it.
- While a resource owns a target, no other keep can be made of that target or of anything inside it:
  `leasing/target_keeps.py` refuses that. So if `blocks_cleanup` was false for an orphan when it became due, it stays
  false.

In the state, `keeps` has the fingerprints, and `keeping` their budget. `kept` has the kept resources that still have a
lease or hold, `readings` those whose holders may be reading kept targets, and `unkeepings` those whose keeps are still
being removed. `recent_keeps` has the cleanups of the latest kept names, for `erase`.

Files, from the top:
- `erased_keeps` decides which keeps an erasure may end.
- `kept_names` finds out whether the names of all keeps can still be listed.
- `unkeeping` makes kept targets temporary again, unless somebody is reading them.
- `keeps` records a keep.
- `lookups` finds out what is kept, and `queries` offers that to the node.
- `budget` limits the memory of all keeps.
- `hashing` computes the fingerprints.

The stored records are in `records/keeps.py`, and `state/tables/keep_table.py` packs the fingerprints.
"""

from garbagetruck.cluster.machine.keeping.budget import KEEPS_MIB_DEFAULT, set_budget
from garbagetruck.cluster.machine.keeping.erased_keeps import (
    build_other_namespace_refusal,
    check_erasure,
    is_any_kept_under_name,
    list_kept_fingerprints,
    remove_some_for_erasure,
)
from garbagetruck.cluster.machine.keeping.keeps import on_lost_lease_replaced, remember, remember_name, remember_target
from garbagetruck.cluster.machine.keeping.kept_names import has_unlisted_keep
from garbagetruck.cluster.machine.keeping.lookups import (
    are_targets_certainly_not_kept,
    blocks_cleanup,
    contains_kept,
    get_kept_flags,
    is_kept,
    is_name_kept,
    kept_targets,
    namespaces_keeping,
    oldest_keep_of_name_ms,
    stays_kept,
    targets_contain_keeps,
)
from garbagetruck.cluster.machine.keeping.queries import KeepQueries
from garbagetruck.cluster.machine.keeping.unkeeping import check_unkeep, has_sweep_work, record_reader, sweep, unkeep

__all__ = [
    # Something is kept.
    "remember",
    "remember_name",
    "remember_target",
    "on_lost_lease_replaced",
    # A lease is acquired, perhaps with `unkeep`.
    "check_unkeep",
    "unkeep",
    "record_reader",
    "get_kept_flags",
    # A cleanup falls due, or is claimed or explained.
    "blocks_cleanup",
    "kept_targets",
    "targets_contain_keeps",
    # Something is erased.
    "check_erasure",
    "build_other_namespace_refusal",
    "list_kept_fingerprints",
    "is_any_kept_under_name",
    "remove_some_for_erasure",
    "has_unlisted_keep",
    # The sweep runs.
    "has_sweep_work",
    "sweep",
    # An operator sets the budget.
    "set_budget",
    "KEEPS_MIB_DEFAULT",
    # Any rule asks what is kept.
    "is_kept",
    "contains_kept",
    "is_name_kept",
    "stays_kept",
    "namespaces_keeping",
    "are_targets_certainly_not_kept",
    "oldest_keep_of_name_ms",
    # The node asks.
    "KeepQueries",
]
