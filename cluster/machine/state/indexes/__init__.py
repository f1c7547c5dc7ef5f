"""The classes of the state's indexes, which are derived from its tables.

- `timers` finds the next deadline, `ready_cleanups` the next cleanup, and `delayed_cleanups` the longest delay.
- `TargetIndex` finds the owner of a target. It lies in `records`, because validation needs it too.
- `multimap` and `sorted_sets` are the compact containers of which the simpler indexes consist.
"""

from garbagetruck.cluster.machine.records.hashed_numbers import HashedNumbers
from garbagetruck.cluster.machine.records.target_index import Overlap, TargetIndex, parent_paths
from garbagetruck.cluster.machine.state.indexes.delayed_cleanups import Delay, DelayGroup, DelayIndex, delay_group
from garbagetruck.cluster.machine.state.indexes.multimap import Multimap
from garbagetruck.cluster.machine.state.indexes.ready_cleanups import Queue, ReadyIndex, queue_of
from garbagetruck.cluster.machine.state.indexes.sorted_sets import SortedSets
from garbagetruck.cluster.machine.state.indexes.timers import (
    ONE_LANE,
    Agenda,
    Deadline,
    Lane,
    Timer,
    TimerKey,
    TimerKind,
    Timers,
)

__all__ = [
    "ONE_LANE",
    "Agenda",
    "Deadline",
    "Delay",
    "DelayGroup",
    "DelayIndex",
    "HashedNumbers",
    "Lane",
    "Multimap",
    "Overlap",
    "Queue",
    "ReadyIndex",
    "SortedSets",
    "TargetIndex",
    "Timer",
    "TimerKey",
    "TimerKind",
    "Timers",
    "delay_group",
    "parent_paths",
    "queue_of",
]
