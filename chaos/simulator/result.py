"""The result of a simulated run."""

from dataclasses import dataclass
from enum import Enum


class RunOutcome(Enum):
    """The verdict on a run. A run is undecided if it found no violation but proved too little to pass."""

    PASSED = "passed"
    VIOLATED = "violated"
    UNDECIDED = "undecided"


@dataclass(frozen=True, slots=True)
class Result:
    """The verdict, violations and history of a simulated run. The same seed gives the same `history`, byte for byte."""

    seed: int
    verdict: RunOutcome
    violations: tuple[str, ...]
    history: tuple[str, ...]
    summary: str
