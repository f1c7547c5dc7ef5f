"""`SparingCall`, through which the leader tells the `file` handler which empty folders it must not remove."""

from dataclasses import dataclass

from garbagetruck.cluster.handlers.interface import CleanupCall


@dataclass(frozen=True, slots=True, kw_only=True)
class SparingCall(CleanupCall):
    """A `CleanupCall` for a target that has a folder above it in or around a place whose files are held by rows."""

    folders_removable: int
    """How many of the folders above the target, from the nearest one upwards, may be removed once they are empty."""
