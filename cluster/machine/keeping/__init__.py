"""Keeps."""

from garbagetruck.cluster.machine.keeping.budget import KEEPS_MIB_DEFAULT, set_budget
from garbagetruck.cluster.machine.keeping.erased_keeps import (
    build_other_namespace_refusal,
    check_erasure,
    is_any_kept_under_name,
    list_kept_fingerprints,
    remove_some_for_erasure,
)
from garbagetruck.cluster.machine.keeping.keeps import on_lost_lease_replaced, remember, remember_name, remember_target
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
    "KEEPS_MIB_DEFAULT",
    "KeepQueries",
    "are_targets_certainly_not_kept",
    "blocks_cleanup",
    "build_other_namespace_refusal",
    "check_erasure",
    "check_unkeep",
    "contains_kept",
    "get_kept_flags",
    "has_sweep_work",
    "is_any_kept_under_name",
    "is_kept",
    "is_name_kept",
    "kept_targets",
    "list_kept_fingerprints",
    "namespaces_keeping",
    "oldest_keep_of_name_ms",
    "on_lost_lease_replaced",
    "record_reader",
    "remember",
    "remember_name",
    "remember_target",
    "remove_some_for_erasure",
    "set_budget",
    "stays_kept",
    "sweep",
    "targets_contain_keeps",
    "unkeep",
]
