"""Faults that hit a worker at a chosen step of a cleanup attempt.

The worker suspends itself when it reaches that step, which proves that the fault hit it there.
"""

import asyncio
import signal
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import override

from garbagetruck.chaos.faults.fault import Fault
from garbagetruck.chaos.processes.cluster import Cluster
from garbagetruck.chaos.processes.proxy import Direction
from garbagetruck.chaos.processes.waiting import poll_until
from garbagetruck.chaos.processes.workers import WorkerProcess
from garbagetruck.chaos.worker_steps import Mishap, Step

REACHED_S_MAX = 45.0
"""How long to wait for a worker to reach the chosen cleanup step, or to show the fault's effect.

After this timeout, the fault counts as having had no effect.
"""


@dataclass(slots=True)
class Victim:
    """A worker that a fault will hit, and the path of the file that the worker will be cleaning up at that moment.

    Calling `release` releases the file's lease, which starts the cleanup.
    """

    worker: WorkerProcess
    mishap: Mishap
    path: str
    release: Callable[[], Awaitable[None]]
    has_reached: bool = False
    was_stopped_to_the_end: bool = False

    @property
    def proof(self) -> str:
        """A description of the fault's observed effect on the worker, or an empty string if there was none."""
        match self.mishap:
            case Mishap.KILLED:
                return "ended by SIGKILL" if self.worker.exit_code == -signal.SIGKILL else ""
            case Mishap.FROZEN:
                return "stayed suspended until it was resumed" if self.was_stopped_to_the_end else ""
            case Mishap.CUT_OFF:
                held = sum(each.held_bytes for wire in self.worker.wires for each in wire.conditions.values())
                return (
                    (f"was cut off from the nodes, and the blocked network held back {held} bytes of its traffic")
                    if held
                    else ""
                )


class HitWorkers(Fault):
    """Kills, freezes or cuts off several workers, each at the moment when it reaches the given step of a cleanup.

    A frozen worker is resumed after `freeze_s_max`, even if `heal` has not been called yet.
    """

    def __init__(self, step: Step, victims: Sequence[Victim], *, freeze_s_max: float) -> None:
        self.name = f"workers are {', '.join(each.mishap for each in victims)} at the step {step}"
        self._step = step
        self._victims = victims
        self._freeze_s_max = freeze_s_max
        self._timers: list[asyncio.TimerHandle] = []

    @override
    async def inject(self, cluster: Cluster) -> None:
        await asyncio.gather(*map(self._inject_worker_fault, self._victims))

    async def _inject_worker_fault(self, victim: Victim) -> None:
        worker = victim.worker
        is_idle = self._step is Step.IDLE
        worker.orders.write_order(self._step if is_idle else f"{self._step} {victim.path}")
        if not is_idle:
            await victim.release()
        await poll_until(REACHED_S_MAX, lambda: worker.is_stopped)
        victim.has_reached = worker.orders.end_fault_and_read_effects() == [self._step]
        match victim.mishap:
            case Mishap.KILLED:
                await worker.kill()
            case Mishap.FROZEN:
                self._timers.append(
                    asyncio.get_running_loop().call_later(self._freeze_s_max, self._resume_worker, victim)
                )
            case Mishap.CUT_OFF:
                for wire in worker.wires:
                    wire.block(*Direction)
                worker.signal(signal.SIGCONT)
        if is_idle:
            await victim.release()

    def _resume_worker(self, victim: Victim) -> None:
        victim.was_stopped_to_the_end |= victim.worker.is_stopped
        victim.worker.signal(signal.SIGCONT)

    @override
    async def heal(self, cluster: Cluster) -> None:
        # Wait until each worker that was cut off has had some traffic blocked. That can take a while, because an idle
        # worker sends nothing for some time if its node has died.
        await poll_until(
            REACHED_S_MAX, lambda: all(each.proof for each in self._victims if each.mishap is Mishap.CUT_OFF)
        )
        for timer in self._timers:
            timer.cancel()
        for victim in self._victims:
            self._resume_worker(victim)
            for wire in victim.worker.wires:
                wire.unblock()
        if all(each.has_reached and each.proof for each in self._victims):
            proofs = ", ".join(f"{each.worker.name} {each.proof}" for each in self._victims)
            self.proof = f"each worker suspended itself at that step; then {proofs}"
