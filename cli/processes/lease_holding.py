"""Holds the lease of `garbagetruck lease exec`: renews it, says when it is lost, and releases it.

- Renewals go on until the cluster says that the lease has ended, also after it counts as lost here (I15).
- By default the lease is lost at its deadline. With `resume`, only the cluster's word loses it: that the
  generation is gone, or that somebody ended the lease. Every other refusal is retried (I12).
- A lease that was lost is released without keep, because its command may have stopped half-way.

It must not know about processes. The client's `recovery` decides whether and how a lease is replaced.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import NoReturn

from garbagetruck.base.backoff import Backoff
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output.errors import exit_code
from garbagetruck.cli.output.render import note
from garbagetruck.client import Lease, LeaseRequest, Truck
from garbagetruck.client.errors import GarbageTruckError, LeaseEnded, LeaseNotFound, Refused
from garbagetruck.client.session import recovery

RENEW_SHARE = 1 / 3
"""The lease is renewed when this share of its TTL is over, so that there are two more tries."""
RETRY_DELAY_S_MIN = 0.1
RETRY_DELAY_S_MAX = 1.0
SLEEP_S_MAX = 1.0
"""The loop's timers do not count suspend; what is left of the lease is looked at this often."""


@dataclass
class Holding:
    """One resource's lease, which is replaced when the resource is taken back."""

    truck: Truck
    lease: Lease
    timeout_s: float
    resume: bool
    asked: LeaseRequest
    """Has the cleanup and the grace, which a restored cluster may lack."""
    on_change: Callable[[], None] = field(default=lambda: None)
    """Called after each renewal, and at the loss."""
    loss: str = ""
    """Why the lease is lost. Empty: it is not."""
    _ended: bool = False

    def lose(self, reason: str) -> None:
        """The first reason is kept."""
        if not self.loss:
            self.loss = reason
            self.on_change()

    def check_deadline(self) -> None:
        """Lose the lease if its deadline has passed, unless that only puts it in doubt."""
        if not self.resume and self.lease.lost.is_set():
            self.lose(self.lease.lost.reason)

    async def renew(self) -> None:
        """Keep the lease alive until the cluster says that it has ended, or until this is cancelled."""
        backoff = Backoff(RETRY_DELAY_S_MIN, RETRY_DELAY_S_MAX)
        failing = False
        while not self._ended:
            self.check_deadline()
            early_s = self.lease.remaining - self.lease.ttl * (1 - RENEW_SHARE)
            if early_s > 0:
                await asyncio.sleep(min(early_s, SLEEP_S_MAX))
                continue
            try:
                await self._renew_once()
            except GarbageTruckError as error:
                if not failing and not self._ended:
                    ends = "is in doubt" if self.resume else "ends"
                    left = f"{ends} in {self.lease.remaining:.1f} s"
                    note(f"Warning: the lease could not be renewed and {left}: {error.message}")
                failing = True
                await asyncio.sleep(min(backoff.next_s(), self.lease.ttl * RENEW_SHARE))
            else:
                if failing and not self.loss:
                    note("the lease is renewed again")
                backoff.reset()
                failing = False
                self.on_change()

    async def _renew_once(self) -> None:
        try:
            await self.truck.renew(self.lease.id, timeout=min(self.timeout_s, self.lease.ttl))
        except (LeaseEnded, LeaseNotFound) as error:
            await self._take_back(error)

    async def _take_back(self, end: LeaseEnded | LeaseNotFound) -> None:
        """Replace a lease that has ended, or raise. The error is final if `_ended` is set then."""
        old = self.lease
        request = recovery.replacement(old, self.asked, end, recovery.follows_restore(end, old))
        if not (self.resume and old.generation and request):
            self._end(end.message, end)
        if await recovery.was_cleaned(self.truck.resources, old, request, None):
            self._end(recovery.CLEANED_BEFORE, end)
        (answer,) = await self.truck.acquire_many([replace(request, holder=old.holder, ttl=old.ttl, renewed=True)])
        if isinstance(answer, GarbageTruckError):
            asked = recovery.after_refusal(self.asked, answer, is_expiry=request.existing, resumes=True)
            if isinstance(asked, str):
                self._end(asked, answer)
            self.asked = asked
            raise answer
        self.lease = answer
        if reason := recovery.loss_despite_grant(request.generation, answer.generation):
            self.lose(reason)
        else:
            what = "had expired" if request.existing else "was lost in a restore"
            note(f"the lease {what}; {answer.resource} is taken back as lease {answer.id}")

    def _end(self, reason: str, error: GarbageTruckError) -> NoReturn:
        self._ended = True
        self.lose(reason)
        raise error

    async def release(self) -> int | None:
        """Release the lease without keep. Returns an exit code if it turns out to be lost."""
        try:
            if not self._ended:
                await self.truck.release(self.lease.id)
        except GarbageTruckError as error:
            if isinstance(error, LeaseEnded) or (self.resume and isinstance(error, LeaseNotFound)):
                return None if self.loss else await self._release_after(error)
            note(f"Warning: the lease could not be released and ends after its TTL: {error.message}")
            if self.resume:
                note(f"If the cluster does not see this exit, {self.lease.resource} also stays for the silence wait.")
        return None

    async def _release_after(self, end: LeaseEnded | LeaseNotFound) -> int | None:
        """Only taking the resource back shows that nothing was deleted under the command."""
        with suppress(GarbageTruckError):
            await self._take_back(end)
            if not self.loss:
                return await self.release()
        return self._lost_before_release(self.loss or end.message)

    async def keep(self, give_up: Callable[[], bool]) -> int | None:
        """Release the lease with keep, and return an exit code if that fails.

        With `resume`, this waits for the cluster until `give_up` says so.
        """
        waiting = False
        while not self.loss:
            is_taking_back = False
            try:
                try:
                    await self.truck.release(self.lease.id, keep_resource=True)
                except (LeaseEnded, LeaseNotFound) as error:
                    if not self.resume and isinstance(error, LeaseNotFound):
                        raise
                    is_taking_back = True
                    await self._take_back(error)
                else:
                    return None
            except GarbageTruckError as error:
                if self._ended:
                    break
                if not self.resume or (isinstance(error, Refused) and not is_taking_back) or give_up():
                    note(f"Error: {self.lease.resource} could not be kept and may be cleaned: {error.message}")
                    return exit_code(error)
                if not waiting:
                    note(f"Warning: {self.lease.resource} is not kept yet; waiting for the cluster: {error.message}")
                waiting = True
                await asyncio.sleep(RETRY_DELAY_S_MIN)
        return self._lost_before_release(self.loss)

    def _lost_before_release(self, reason: str) -> Exit:
        note(f"Error: the lease on {self.lease.resource} was lost before it could be released: {reason}")
        return Exit.PRECONDITION
