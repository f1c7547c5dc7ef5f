"""The memory budget of the keeps, and the eviction of old keeps that exceed it.

When the budget is exceeded, the oldest keeps of the largest namespace are forgotten. All keeps since `Keeping.since_ms`
are remembered.
"""

from dataclasses import dataclass

from msgspec.structs import replace

from garbagetruck.cluster.machine.records import Keeping
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.machine.state.tables.keep_table import unpack_keeps

KEEPS_MIB_DEFAULT = 64
BLOCKS_EVICTED_PER_BATCH_MAX = 8


@dataclass(frozen=True, slots=True)
class KeepFacts:
    """Statistics about the remembered keeps: the fields of `KeepStatus` in cluster.proto, and the memory budget."""

    remembered: bool = False
    count: int = 0
    bytes: int = 0
    forgotten: int = 0
    since_ms: int = 0
    bytes_max: int = 0
    budget_is_set: bool = False
    """Whether a memory budget has been set, even of 0. An upgraded cluster has none until an operator sets one."""
    complete_since_ms: int = 0
    """The time since which no keep is missing from the cluster's records.

    A keep can be missing because it was evicted to save memory, or because a restore lost it. This value covers both
    causes, whereas `since_ms` covers only eviction.
    """


def get_statistics(state: State) -> KeepFacts:
    """Return statistics about the remembered keeps and their memory budget."""
    keeping = state.keeping
    table = state.keeps
    restore = state.restores.get(state.incarnation)
    if keeping is None:
        return KeepFacts()
    return KeepFacts(
        remembered=keeping.mib_max > 0,
        count=table.counts.total(),
        bytes=table.size_bytes,
        forgotten=keeping.forgotten,
        since_ms=keeping.since_ms,
        bytes_max=keeping.mib_max << 20,
        budget_is_set=True,
        complete_since_ms=max(keeping.since_ms, restore.clock_ms + 1 if restore else 0),
    )


def set_budget(state: State, mib_max: int) -> None:
    """Set how many MiB the remembered keeps may use. With a budget of 0, no keeps are remembered."""
    keeping = state.keeping or Keeping(0)
    if not keeping.mib_max:
        # Keeps from before this moment were not recorded. The exception is a cluster that has never issued a fencing
        # token: it cannot have had any keeps, so its record is complete.
        since_ms = state.clock_ms if state.token_counter else 0
        keeping = replace(keeping, since_ms=since_ms)
    state.keeping = replace(keeping, mib_max=mib_max)


def is_over_budget(state: State) -> bool:
    return state.keeping is not None and state.keeps.size_bytes > state.keeping.mib_max << 20


def evict_over_budget(state: State, blocks_max: int) -> None:
    """Forget old keeps until they fit the memory budget.

    Each step drops the oldest block of keeps of the namespace that uses the most memory. At most `blocks_max` blocks
    are dropped.
    """
    table = state.keeps
    for _ in range(blocks_max):
        if state.keeping is None or not is_over_budget(state):
            return
        largest_namespace = max(table.weights, key=lambda name: (table.weights[name], name))
        block = table.oldest(largest_namespace)
        table.evict(block)
        evicted = unpack_keeps(block)
        since_ms = max(state.keeping.since_ms, (evicted[-1].kept_s + 1) * 1_000)
        state.keeping = replace(state.keeping, forgotten=state.keeping.forgotten + len(evicted), since_ms=since_ms)
