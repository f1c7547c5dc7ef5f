"""Runs the control, and each mutant in its own process.

A process is killed after `TRIAL_S_MAX`, or when the run is cancelled.
"""

import asyncio
import json
import signal
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from garbagetruck.base.children import python
from garbagetruck.chaos.mutants.__main__ import CONTROL
from garbagetruck.chaos.mutants.mutant import Mutant
from garbagetruck.chaos.mutants.trial import Trial, TrialOutcome

TRIAL_S_MAX = 900.0
"""Twice what a mutant takes that survives all seeds, on an idle machine."""


@dataclass(frozen=True, slots=True)
class Judged:
    """A mutant, what became of it, and how long that took."""

    mutant: Mutant
    trial: Trial
    seconds: float


class ProcessPool:
    """Runs at most `jobs` processes at once."""

    def __init__(self, jobs: int) -> None:
        self._room = asyncio.Semaphore(jobs)
        self._jobs = jobs

    async def control(self, mutants: Sequence[Mutant]) -> str | None:
        """Return a failure that occurs without any mutant, or None."""
        names = [each.name for each in mutants]
        shares = [names[at :: self._jobs] for at in range(self._jobs)]
        async with asyncio.TaskGroup() as group:
            asked = [group.create_task(_simulate([CONTROL, *share])) for share in shares if share]
        return next((each.result().said for each in asked if each.result().fate is not TrialOutcome.SURVIVED), None)

    async def judge(self, mutants: Sequence[Mutant], on_judged: Callable[[Judged], None]) -> list[Judged]:
        """Return the results in the mutants' order. `on_judged` gets each as soon as it is known."""

        async def one(mutant: Mutant) -> Judged:
            async with self._room:
                began_s = time.monotonic()
                judged = Judged(mutant, await _simulate([mutant.name]), time.monotonic() - began_s)
            on_judged(judged)
            return judged

        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(one(each)) for each in mutants]
        return [task.result() for task in tasks]


async def _simulate(arguments: Sequence[str]) -> Trial:
    code, output = await _run([*python(), "-m", "garbagetruck.chaos.mutants", *arguments])
    try:
        result = json.loads(output.splitlines()[-1])
        return Trial(TrialOutcome(result["fate"]), result["said"])
    except (IndexError, ValueError, KeyError, TypeError):
        lines = [line.strip() for line in output.splitlines() if line.strip()]
        return Trial(TrialOutcome.UNDECIDED, f"the simulator ended with {code}: {' / '.join(lines[-3:])}")


async def _run(command: Sequence[str]) -> tuple[int, str]:
    """Return the exit code and the output. A process that takes too long is killed."""
    process = await asyncio.create_subprocess_exec(
        *command,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    try:
        async with asyncio.timeout(TRIAL_S_MAX):
            said, _ = await process.communicate()
    except TimeoutError:
        return -signal.SIGKILL, f"it did not end within {TRIAL_S_MAX:.0f} s"
    finally:
        if process.returncode is None:
            process.kill()
            await process.communicate()
    return process.returncode or 0, said.decode(errors="replace")
