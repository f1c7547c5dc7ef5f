"""A mutant: the guard that it switches off, the invariant that then breaks, and the simulation that must notice."""

import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from garbagetruck.chaos.mutants.patch import Patch, patching

Plant = Callable[[Patch], None]

CLUSTER, RAFT, PROGRAMS = "cluster", "raft", "programs"
"""The simulated worlds, as `chaos simulate --world` names them."""
ANY_INVARIANT = r"\bI\d+: "
"""A crash does not match, because it may come from a mutant that no longer fits the product."""
SEEDS_MAX = 150
"""A mutant that passes this many seeds has survived."""


@dataclass(frozen=True, slots=True)
class Catcher:
    """A world must show a violation that matches the pattern `names`, within `seeds` seeds.

    `faults` are the kinds to draw from; empty means all. Choose them so that most seeds reach the bug.
    """

    world: str
    faults: tuple[str, ...] = ()
    names: str = ANY_INVARIANT
    seeds: int = SEEDS_MAX

    @property
    def told(self) -> str:
        under = f" under {', '.join(self.faults)}" if self.faults else ""
        return f"{self.world} simulator, up to {self.seeds} seeds{under}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Mutant:
    """`guard` is a hazard of cluster/raft/README.md or the check that is switched off. `breaks` is the invariant."""

    name: str
    summary: str
    guard: str
    breaks: str
    plant: Plant
    catcher: Catcher

    @property
    def seams(self) -> tuple[str, ...]:
        """The patched attributes. Reading this plants the mutant for a moment."""
        with self.planted() as patch:
            return tuple(patch.seams)

    @contextmanager
    def planted(self) -> Iterator[Patch]:
        """Plant the bug in this process for the duration of the block."""
        with patching() as patch:
            self.plant(patch)
            yield patch

    @property
    def repeat(self) -> str:
        return f"garbagetruck chaos mutants {self.name}"


def mutant(*, guard: str, breaks: str, catcher: Catcher) -> Callable[[Plant], Mutant]:
    """Make a mutant of a function that plants it; its name is the function's, its docstring the summary."""

    def made(plant: Plant) -> Mutant:
        summary = " ".join((inspect.getdoc(plant) or "").split())
        name = getattr(plant, "__name__", "").replace("_", "-")
        assert summary, f"{name} says nothing of itself"
        return Mutant(name=name, summary=summary, guard=guard, breaks=breaks, plant=plant, catcher=catcher)

    return made


def in_cluster(*faults: str, names: str = ANY_INVARIANT, seeds: int = SEEDS_MAX) -> Catcher:
    return Catcher(CLUSTER, faults, names, seeds)


def in_programs(*kinds: str, names: str) -> Catcher:
    return Catcher(PROGRAMS, kinds, names)


def in_raft(*faults: str, names: str = ANY_INVARIANT, seeds: int = SEEDS_MAX) -> Catcher:
    return Catcher(RAFT, faults, names, seeds)
