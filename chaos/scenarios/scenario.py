"""Defines a scenario: a name, a summary, default parameters, and a short function that acts on a `Stage`."""

import inspect
from collections.abc import Awaitable, Callable
from dataclasses import KW_ONLY, dataclass, field

from garbagetruck.chaos.processes.settings import Settings
from garbagetruck.chaos.stage import Stage

Play = Callable[[Stage], Awaitable[None]]


@dataclass(frozen=True)
class Outline:
    """The name and parameters of a scenario. Used as the decorator `@scenario(...)`, it turns a function into one.

    The parameters from `duration_s` to `size` are defaults, which command-line flags override.
    """

    name: str
    _: KW_ONLY
    duration_s: float = 20.0
    outage_s: float = 5.0
    times: int = 3
    nodes: int = 3
    size: int = 0
    """The default scale of the scenario, such as its number of leases.

    The scenario's summary writes `--size` next to the quantity that this sets.
    """
    spare: int = 0
    """The number of extra nodes that the scenario can add as members."""
    feature_level: int | None = None
    """The feature level to start the nodes with, or None for the newest level."""
    covers: tuple[int, ...] = ()
    """The failure modes that this scenario tests, by their numbers in chaos/README.md's list of dangers."""
    settings: Settings = field(default_factory=dict)
    """Node settings in addition to those of every run."""
    postgres: bool = False
    """Whether the run starts a PostgreSQL server as the cluster's backup storage."""
    enforce: bool = False
    """Whether the nodes use TLS and enforce grants."""
    heavy: bool = False
    """Whether the scenario generates its own load.

    If so, the run needs only one of its usual clients, and the nodes' memory and disk usage is allowed to grow.
    """
    ends_serving: bool = True
    """Whether the cluster still works at the end, so that the run can verify its leases and wait for its cleanups."""

    def __call__(self, play: Play) -> Scenario:
        """Create a scenario from a function. The function's docstring becomes the summary."""
        summary = " ".join((inspect.getdoc(play) or "").split())
        assert summary, f"{self.name} needs a docstring, which is used as its summary"
        return Scenario(**vars(self), summary=summary, play=play)


@dataclass(frozen=True, kw_only=True)
class Scenario(Outline):
    """A complete scenario, as created by the decorator `@scenario(name, ...)`."""

    summary: str
    play: Play


scenario = Outline
