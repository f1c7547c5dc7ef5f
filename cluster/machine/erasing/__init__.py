"""Erasures."""

from garbagetruck.cluster.machine.erasing.cancelling import cancel
from garbagetruck.cluster.machine.erasing.marking import erase
from garbagetruck.cluster.machine.erasing.queries import ErasureQueries

__all__ = [
    "ErasureQueries",
    "cancel",
    "erase",
]
