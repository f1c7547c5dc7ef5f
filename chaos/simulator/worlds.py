"""The simulations that `--world` can select, by name. `cluster` and `programs` select the same simulation."""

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
    """Discard the nodes' log output, which adds nothing to a run's history."""
    structlog.configure(
        wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL),
        logger_factory=structlog.ReturnLoggerFactory(),  # The log of operators' calls ignores the level above.
    )


def format_rerun_command(world: str, seed: int, faults: str = "") -> str:
    """Return the command that repeats a run and writes its history."""
    command = f"python -m garbagetruck.chaos.simulator --seeds 1 --start {seed} --history history.txt"
    if world != "cluster":
        command += f" --world {world}"
    if faults:
        command += f" --faults {faults}"
    return command
