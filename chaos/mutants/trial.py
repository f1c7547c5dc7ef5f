"""Runs a trial, which checks that a simulator finds a violation with a deliberate bug, and none without it."""

import re
from collections.abc import Container, Iterable
from dataclasses import dataclass
from enum import Enum

from garbagetruck.chaos.mutants.mutant import Catcher, Mutant
from garbagetruck.chaos.simulator.worlds import WORLDS


class TrialOutcome(Enum):
    """Whether the simulator caught a mutant."""

    CAUGHT = "caught"
    SURVIVED = "survived"
    UNDECIDED = "undecided"


@dataclass(frozen=True, slots=True)
class Trial:
    """The result of testing whether the simulator detects a deliberate bug.

    `said` is the violation that revealed the bug, or the reason why the bug was not detected.
    """

    fate: TrialOutcome
    said: str


def run_simulated_trial(mutant: Mutant, passing: Container[int] = ()) -> Trial:
    """Simulate one seed after another with a deliberate bug (`mutant`), until a seed shows the expected violation.

    The bug counts as caught only if the same seed passes in a second run without the bug. The caller already tests the
    seeds in `passing` on unmodified code. So the second run is skipped for those seeds, unless the simulation for this
    bug is limited to certain faults.
    """
    catcher = mutant.catcher
    world = WORLDS[catcher.world]
    unexpected_violation = ""
    for seed in range(1, catcher.seeds + 1):
        with mutant.planted():
            violations = world(seed, catcher.faults).violations
        if not violations:
            continue
        if not re.search(catcher.names, violations[0]):
            unexpected_violation = f"seed {seed} shows a violation that does not match {catcher.names}: {violations[0]}"
            continue
        is_known_to_pass = seed in passing and not catcher.faults
        violations_without_mutant = () if is_known_to_pass else world(seed, catcher.faults).violations
        if violations_without_mutant:
            return Trial(
                TrialOutcome.UNDECIDED,
                f"seed {seed} shows a violation without the mutant, too: {violations_without_mutant[0]}",
            )
        return Trial(TrialOutcome.CAUGHT, f"seed {seed}: {violations[0]}")
    if unexpected_violation:
        return Trial(TrialOutcome.UNDECIDED, unexpected_violation)
    return Trial(TrialOutcome.SURVIVED, f"not noticed by the {catcher.description}")


def run_control(catchers: Iterable[Catcher]) -> str | None:
    """Run seed 1 of each simulation without any deliberate bug.

    Return the first violation, or None if there is none.
    """
    for catcher in dict.fromkeys(Catcher(each.world, each.faults) for each in catchers):
        violations = WORLDS[catcher.world](1, catcher.faults).violations
        if violations:
            return f"{catcher.world} simulator, seed 1, {', '.join(catcher.faults) or 'all faults'}: {violations[0]}"
    return None
