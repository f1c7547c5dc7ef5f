"""Tests in child processes whether the simulator catches each deliberate bug (mutant).

As a control, the same simulations also run without any such bug. A child process is killed after `TRIAL_S_MAX`, or when
the run is cancelled.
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
"""The timeout for testing whether the simulator catches one deliberate bug (a mutant).

It is twice the time that running all seeds takes on an idle machine.
"""


@dataclass(frozen=True, slots=True)
class Judged:
    """A mutant, whether the simulator caught it, and how long that test took."""

    mutant: Mutant
    trial: Trial
    seconds: float


class ProcessPool:
    """Tests deliberate bugs (mutants) in child processes, of which at most `jobs` run at a time."""

    def __init__(self, jobs: int) -> None:
        self._slots = asyncio.Semaphore(jobs)
        self._jobs = jobs

    async def run_control(self, mutants: Sequence[Mutant]) -> str | None:
        """Check that the simulations for these deliberate bugs (mutants) pass with seed 1 when no bug is injected.

        Return the first failure, or None if all pass.
        """
        names = [each.name for each in mutants]
        shares = [names[at :: self._jobs] for at in range(self._jobs)]
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(_run_trial_process([CONTROL, *share])) for share in shares if share]
        return next((each.result().said for each in tasks if each.result().fate is not TrialOutcome.SURVIVED), None)

    async def run_trials(self, mutants: Sequence[Mutant], on_judged: Callable[[Judged], None]) -> list[Judged]:
        """Test whether the simulator catches each deliberate bug (mutant).

        Return the results in the order of `mutants`. `on_judged` is called with each result as soon as its test has
        finished.
        """

        async def run_trial(mutant: Mutant) -> Judged:
            async with self._slots:
                began_s = time.monotonic()
                judged = Judged(mutant, await _run_trial_process([mutant.name]), time.monotonic() - began_s)
            on_judged(judged)
            return judged

        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(run_trial(each)) for each in mutants]
        return [task.result() for task in tasks]


async def _run_trial_process(arguments: Sequence[str]) -> Trial:
    """Test a deliberate bug in a child process, and parse the result.

    If that cannot be parsed, the test is undecided.
    """
    code, output = await _run_command([*python(), "-m", "garbagetruck.chaos.mutants", *arguments])
    try:
        result = json.loads(output.splitlines()[-1])
        return Trial(TrialOutcome(result["fate"]), result["said"])
    except IndexError, ValueError, KeyError, TypeError:
        lines = [line.strip() for line in output.splitlines() if line.strip()]
        return Trial(TrialOutcome.UNDECIDED, f"the simulator exited with code {code}: {' / '.join(lines[-3:])}")


async def _run_command(command: Sequence[str]) -> tuple[int, str]:
    """Run a command, and return its exit code and output. The process is killed after `TRIAL_S_MAX`."""
    process = await asyncio.create_subprocess_exec(
        *command,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    try:
        async with asyncio.timeout(TRIAL_S_MAX):
            output, _ = await process.communicate()
    except TimeoutError:
        return -signal.SIGKILL, f"the trial did not finish within {TRIAL_S_MAX:.0f} s"
    finally:
        if process.returncode is None:
            process.kill()
            await process.communicate()
    return process.returncode or 0, output.decode(errors="replace")
