"""Finds out whether the names of a namespace's keeps can still be listed. A keep itself has only their hashes."""

from collections.abc import Callable

from garbagetruck.base.units import MS_PER_S
from garbagetruck.cluster.machine.keeping import hashing
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.machine.state.tables.keep_table import NOTHING, unpack_keeps


def has_unlisted_keep(state: State, namespace: str, is_in_history: Callable[[int], bool]) -> bool:
    """Return True if a target was kept before the history is complete, under a name that the recent keeps lack.

    Keeps are stored in the order of their times, so this reads about as many of them as there are recent ones.
    """
    recent = {hashing.name_fingerprint(state, *key) for key in state.recent_keeps.rows if key[0] == namespace}
    blocks = (each for each in state.keeps.values() if each.namespace == namespace)
    for block in blocks:
        for keep in unpack_keeps(block):
            if is_in_history((keep.kept_s + 1) * MS_PER_S):  # The time of a keep is rounded down.
                return False
            if keep.target != NOTHING and keep.name not in recent:
                return True
    return False
