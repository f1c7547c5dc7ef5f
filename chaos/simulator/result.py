"""The result of a simulated run."""

from dataclasses import dataclass
from enum import Enum


class RunOutcome(Enum):
    PASSED = "passed"
    VIOLATED = "violated"
    UNDECIDED = "undecided"


@dataclass(frozen=True, slots=True)
class Result:
    """What a run showed. `history` is the same for the same seed, byte for byte."""

    seed: int
    verdict: RunOutcome
    violations: tuple[str, ...]
    history: tuple[str, ...]
    summary: str
