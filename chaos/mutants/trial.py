"""A trial checks that a simulator finds a violation with a mutant, and none without it."""

import re
from collections.abc import Container, Iterable
from dataclasses import dataclass
from enum import Enum

from garbagetruck.chaos.mutants.mutant import Catcher, Mutant
from garbagetruck.chaos.simulator.worlds import WORLDS


class TrialOutcome(Enum):
    """What became of a mutant."""

    CAUGHT = "caught"
    SURVIVED = "survived"
    UNDECIDED = "undecided"


@dataclass(frozen=True, slots=True)
class Trial:
    """`said` is the violation that caught the mutant, or the reason why none did."""

    fate: TrialOutcome
    said: str


def simulated_trial(mutant: Mutant, passing: Container[int] = ()) -> Trial:
    """Run seeds until one shows the expected violation. That seed must pass without the mutant.

    `passing` are seeds that the caller already checks under all faults. They are not run a second time.
    """
    catcher = mutant.catcher
    world = WORLDS[catcher.world]
    otherwise = ""
    for seed in range(1, catcher.seeds + 1):
        with mutant.planted():
            violations = world(seed, catcher.faults).violations
        if not violations:
            continue
        if not re.search(catcher.names, violations[0]):
            otherwise = f"seed {seed} shows another violation than {catcher.names}: {violations[0]}"
            continue
        alone = () if seed in passing and not catcher.faults else world(seed, catcher.faults).violations
        if alone:
            return Trial(TrialOutcome.UNDECIDED, f"seed {seed} is violated without the mutant, too: {alone[0]}")
        return Trial(TrialOutcome.CAUGHT, f"seed {seed}: {violations[0]}")
    if otherwise:
        return Trial(TrialOutcome.UNDECIDED, otherwise)
    return Trial(TrialOutcome.SURVIVED, f"not noticed by the {catcher.told}")


def control(catchers: Iterable[Catcher]) -> str | None:
    """Return a violation that a first seed shows without any mutant, or None."""
    for catcher in dict.fromkeys(Catcher(each.world, each.faults) for each in catchers):
        violations = WORLDS[catcher.world](1, catcher.faults).violations
        if violations:
            return f"{catcher.world} simulator, seed 1, {', '.join(catcher.faults) or 'all faults'}: {violations[0]}"
    return None
