"""A scenario is a name, a summary, and a short function that acts on a `Stage`."""

import inspect
from collections.abc import Awaitable, Callable
from dataclasses import KW_ONLY, dataclass, field

from garbagetruck.chaos.processes.settings import Settings
from garbagetruck.chaos.stage import Stage

Play = Callable[[Stage], Awaitable[None]]


@dataclass(frozen=True)
class Outline:
    """A scenario without its function. Its numbers are defaults that flags override."""

    name: str
    _: KW_ONLY
    duration_s: float = 20.0
    outage_s: float = 5.0
    times: int = 3
    nodes: int = 3
    size: int = 0
    """The number that the summary marks with --size."""
    spare: int = 0
    """Extra nodes that can be added as members."""
    feature_level: int | None = None
    """What the nodes are started with. None: the newest."""
    covers: tuple[int, ...] = ()
    """Which of the dangers of chaos/README.md it is about, beyond those that every run is judged by."""
    settings: Settings = field(default_factory=dict)
    """Node settings in addition to those of every run."""
    postgres: bool = False
    """Whether the nodes keep copies in a PostgreSQL server of the run's own."""
    enforce: bool = False
    """Whether the nodes use TLS and enforce grants."""
    heavy: bool = False
    """Whether it brings its own load. Then one client is enough, and the nodes' memory and files may grow."""
    ends_serving: bool = True
    """Whether a majority serves in the end, so that leases can be counted and orphans waited for."""

    def __call__(self, play: Play) -> "Scenario":
        """Make a scenario of a function; its docstring is the summary."""
        summary = " ".join((inspect.getdoc(play) or "").split())
        assert summary, f"{self.name} says nothing of itself"
        return Scenario(**vars(self), summary=summary, play=play)


@dataclass(frozen=True, kw_only=True)
class Scenario(Outline):
    """One scenario, as `@scenario(name, ...)` makes it."""

    summary: str
    play: Play


scenario = Outline
