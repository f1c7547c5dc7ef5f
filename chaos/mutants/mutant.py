"""Defines a mutant: a deliberate bug that disables one safety check, and the simulation that must detect the bug."""

import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from garbagetruck.chaos.mutants.patch import Patch, temporary_patch

Plant = Callable[[Patch], None]
"""A function that plants a deliberate bug by patching the product's code."""

# The names of the simulators, as given to `chaos simulate --world`.
CLUSTER = "cluster"
RAFT = "raft"
PROGRAMS = "programs"
ANY_INVARIANT = r"\bI\d+: "
"""A pattern that matches the simulator's report that any invariant was violated.

It does not match a crash, because a crash may only mean that the patch that plants a deliberate bug is out of date.
"""
SEEDS_MAX = 150
"""The default number of simulation seeds to try. If none exposes a deliberate bug, that bug counts as undetected."""


@dataclass(frozen=True, slots=True)
class Catcher:
    """The simulation that must detect a deliberate bug.

    Within `seeds` seeds, the simulator named by `world` must report a first violation that matches the regular
    expression `names`.

    `faults` lists the kinds of faults and jobs to simulate, as `--faults` does, and an empty tuple allows all. Choose
    these kinds so that most seeds trigger the bug.
    """

    world: str
    faults: tuple[str, ...] = ()
    names: str = ANY_INVARIANT
    seeds: int = SEEDS_MAX

    @property
    def description(self) -> str:
        """A description of the simulation, for reports."""
        under = f" under {', '.join(self.faults)}" if self.faults else ""
        return f"{self.world} simulator, up to {self.seeds} seeds{under}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Mutant:
    """A deliberate bug, which disables one safety check of the product.

    `guard` names the disabled check, or one of the unsafe behaviours of pysyncobj that cluster/raft/README.md lists.
    `breaks` names the invariant that the bug violates.
    """

    name: str
    summary: str
    guard: str
    breaks: str
    plant: Plant
    catcher: Catcher

    @property
    def patched_names(self) -> tuple[str, ...]:
        """The dotted names of the attributes that this deliberate bug replaces.

        To find them, the bug's patch is applied and undone.
        """
        with self.planted() as patch:
            return tuple(patch.patched_names)

    @contextmanager
    def planted(self) -> Iterator[Patch]:
        """Patch this deliberate bug into the current process's code for the duration of the `with` block."""
        with temporary_patch() as patch:
            self.plant(patch)
            yield patch

    @property
    def repeat_command(self) -> str:
        """The command that tests this mutant again."""
        return f"garbagetruck chaos mutants {self.name}"


def mutant(*, guard: str, breaks: str, catcher: Catcher) -> Callable[[Plant], Mutant]:
    """Return a decorator that turns a function which plants a deliberate bug into a `Mutant`, the record of that bug.

    The function's name becomes the bug's name, and its docstring becomes the summary.
    """

    def decorate(plant: Plant) -> Mutant:
        summary = " ".join((inspect.getdoc(plant) or "").split())
        name = getattr(plant, "__name__", "").replace("_", "-")
        assert summary, f"{name} needs a docstring, which is used as its summary"
        return Mutant(name=name, summary=summary, guard=guard, breaks=breaks, plant=plant, catcher=catcher)

    return decorate


def make_cluster_catcher(*faults: str, names: str = ANY_INVARIANT, seeds: int = SEEDS_MAX) -> Catcher:
    return Catcher(CLUSTER, faults, names, seeds)


def make_programs_catcher(*kinds: str, names: str) -> Catcher:
    return Catcher(PROGRAMS, kinds, names)


def make_raft_catcher(*faults: str, names: str = ANY_INVARIANT, seeds: int = SEEDS_MAX) -> Catcher:
    return Catcher(RAFT, faults, names, seeds)
