"""Immutable records of what `explain` shows of a resource. The conventions of `records` apply."""

from dataclasses import dataclass

from garbagetruck.client.records import LeaseSummary, Resource
from garbagetruck.client.records.overview import Event


@dataclass(frozen=True, slots=True)
class Obstacle:
    """One thing that keeps a resource from being cleaned."""

    kind: str
    """Such as "lease", "hold" or "grace": `Obstacle` in resource.proto lists them. Later versions may add others."""
    description: str
    until_ms: int
    """When it ends by itself; 0: it does not."""
    advice: tuple[str, ...] = ()
    """The commands that remove it, such as "resource forget"."""


@dataclass(frozen=True, slots=True)
class Story:
    """The story of the latest generation of a resource."""

    resource: Resource | None
    """None if it is no longer tracked; `history` shows why."""
    summary: str
    """One sentence for people."""
    obstacles: tuple[Obstacle, ...]
    history: tuple[Event, ...]
    """By rising index."""
    ended_leases: tuple[LeaseSummary, ...]
    """The latest last."""
    clock_ms: int
    """Cluster time of the answer, for computing ages."""
    embargo_until_ms: int
    """Until when the name is blocked although the resource is gone; 0: it is free."""
    kept: bool = False
    """The cluster remembers that a resource of this name was kept."""
    kept_wall_ms: int = 0
