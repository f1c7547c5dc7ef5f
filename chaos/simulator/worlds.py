"""The simulated worlds, by the names that `--world` takes. `cluster` and `programs` are the same."""

import logging
from collections.abc import Callable, Mapping, Sequence

import structlog

from garbagetruck.chaos.simulator.raft.simulation import simulate_raft
from garbagetruck.chaos.simulator.result import Result
from garbagetruck.chaos.simulator.simulation import simulate

WORLDS: Mapping[str, Callable[[int, Sequence[str]], Result]] = {
    "cluster": simulate,
    "raft": simulate_raft,
    "programs": simulate,
}


def silence_logs() -> None:
    """The nodes' logs add nothing to a run's history."""
    structlog.configure(
        wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL),
        logger_factory=structlog.ReturnLoggerFactory(),  # operators' calls are logged at any level
    )


def repeat_command(world: str, seed: int, faults: str = "") -> str:
    """Return the command that repeats a run and writes its history."""
    command = f"python -m garbagetruck.chaos.simulator --seeds 1 --start {seed} --history history.txt"
    return command + ("" if world == "cluster" else f" --world {world}") + (f" --faults {faults}" if faults else "")
