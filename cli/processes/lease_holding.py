"""Manages the lease of `garbagetruck lease exec`: renews it, detects its loss, and releases it.

- Renewals continue until the cluster reports that the lease has ended, even after it counts as lost locally (I15).
- By default, the lease is lost when its deadline passes. With `resume`, it is lost only when the cluster reports that
  the resource's generation is gone, or that somebody ended the lease. Every other refusal is retried (I12).
- A lost lease is released without keeping the resource, because its command may have been stopped half-way.

This module does not deal with child processes. The client's `recovery` module decides whether and how a lease is
replaced.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import NoReturn

from garbagetruck.base.backoff import Backoff
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output.errors import exit_code
from garbagetruck.cli.output.render import print_note
from garbagetruck.client import Lease, LeaseRequest, Truck
from garbagetruck.client.connection.failures import is_being_erased
from garbagetruck.client.errors import GarbageTruckError, LeaseEnded, LeaseNotFound, Refused
from garbagetruck.client.session import recovery

RENEW_SHARE = 1 / 3
"""The fraction of the TTL after which the lease is renewed. The rest of the TTL leaves time for retries."""
RETRY_DELAY_S_MIN = 0.1
RETRY_DELAY_S_MAX = 1.0
SLEEP_S_MAX = 1.0
"""The longest sleep between checks of the lease's remaining time, because asyncio's timers stop during suspend."""


@dataclass
class Holding:
    """Keeps one resource leased. With `resume`, an expired lease is replaced by a new lease on the same resource."""

    truck: Truck
    lease: Lease
    timeout_s: float
    resume: bool
    asked: LeaseRequest
    """The original lease request. Its cleanup and grace are sent again if a restored cluster has lost the resource."""
    on_change: Callable[[], None] = field(default=lambda: None)
    """A callback that runs after each renewal, and when the lease is lost."""
    loss: str = ""
    """The reason why the lease was lost, or "" if it is not lost."""
    _ended: bool = False

    def mark_lost(self, reason: str) -> None:
        """Mark the lease as lost, and call `on_change`. Only the first call has an effect."""
        if not self.loss:
            self.loss = reason
            self.on_change()

    def check_deadline(self) -> None:
        """Mark the lease as lost if its deadline has passed. With `resume`, a passed deadline is not a loss."""
        if not self.resume and self.lease.lost.is_set():
            self.mark_lost(self.lease.lost.reason)

    async def renew(self) -> None:
        """Renew the lease in a loop, until the cluster reports that it has ended or this task is cancelled."""
        backoff = Backoff(RETRY_DELAY_S_MIN, RETRY_DELAY_S_MAX)
        failing = False
        while not self._ended:
            self.check_deadline()
            until_renewal_s = self.lease.remaining - self.lease.ttl * (1 - RENEW_SHARE)
            if until_renewal_s > 0:
                await asyncio.sleep(min(until_renewal_s, SLEEP_S_MAX))
                continue
            try:
                await self._renew_once()
            except GarbageTruckError as error:
                if not failing and not self._ended:
                    ends = "may expire" if self.resume else "ends"
                    left = f"{ends} in {self.lease.remaining:.1f} s"
                    print_note(f"Warning: the lease could not be renewed and {left}: {error.message}")
                failing = True
                await asyncio.sleep(min(backoff.next_s(), self.lease.ttl * RENEW_SHARE))
            else:
                if failing and not self.loss:
                    print_note("the lease is renewed again")
                backoff.reset()
                failing = False
                self.on_change()

    async def _renew_once(self) -> None:
        try:
            await self.truck.renew(self.lease.id, timeout=min(self.timeout_s, self.lease.ttl))
        except (LeaseEnded, LeaseNotFound) as error:
            await self._reacquire(error)

    async def _reacquire(self, end: LeaseEnded | LeaseNotFound) -> None:
        """Acquire a new lease in place of one that has ended, or raise an error.

        If `_ended` is true after the error, the lease is lost for good. Otherwise the caller may retry.
        """
        old = self.lease
        request = recovery.build_replacement_request(old, self.asked, end, recovery.is_after_restore(end, old))
        if not (self.resume and request):
            self._mark_permanently_lost_and_raise(end.message, end)
        if await recovery.was_cleaned(self.truck.resources, old, request, None):
            self._mark_permanently_lost_and_raise(recovery.CLEANED_BEFORE, end)
        (answer,) = await self.truck.acquire_many([replace(request, holder=old.holder, ttl=old.ttl, renewed=True)])
        if isinstance(answer, GarbageTruckError):
            asked = recovery.choose_retry_request_or_loss_reason(
                self.asked, answer, is_expiry=request.existing, resumes=True
            )
            if isinstance(asked, str):
                self._mark_permanently_lost_and_raise(asked, answer)
            self.asked = asked
            raise answer
        self.lease = answer
        what = "had expired" if request.existing else "was lost in a restore"
        print_note(f"the lease {what}; {answer.resource} is taken back as lease {answer.id}")

    def _mark_permanently_lost_and_raise(self, reason: str, error: GarbageTruckError) -> NoReturn:
        self._ended = True
        self.mark_lost(reason)
        raise error

    async def release(self) -> int | None:
        """Release the lease without keeping the resource.

        Return an exit code if the lease turns out to have been lost.
        """
        try:
            if not self._ended:
                await self.truck.release(self.lease.id)
        except GarbageTruckError as error:
            if isinstance(error, LeaseEnded) or (self.resume and isinstance(error, LeaseNotFound)):
                return None if self.loss else await self._reacquire_and_release(error)
            print_note(f"Warning: the lease could not be released and ends after its TTL: {error.message}")
            if self.resume:
                print_note(
                    f"If the cluster does not see this exit, {self.lease.resource} stays even longer, because the"
                    " cluster waits for a silent holder to come back."
                )
        return None

    async def _reacquire_and_release(self, end: LeaseEnded | LeaseNotFound) -> int | None:
        """Handle a release that found the lease already ended: acquire the resource again, and release the new lease.

        Acquiring the resource again is the only way to prove that nothing was deleted while the command ran. Return an
        exit code if the acquire fails, or if `resume` is off.
        """
        with suppress(GarbageTruckError):
            await self._reacquire(end)
            if not self.loss:
                return await self.release()
        return self._report_lost_before_release(self.loss or end.message)

    async def keep(self, give_up: Callable[[], bool]) -> int | None:
        """Release the lease and make the resource permanent. Return an exit code if that fails.

        With `resume`, this retries during an outage until `give_up` returns True.
        """
        waiting = False
        while not self.loss:
            is_reacquiring = False
            try:
                try:
                    await self.truck.release(self.lease.id, keep_resource=True)
                except (LeaseEnded, LeaseNotFound) as error:
                    if not self.resume and isinstance(error, LeaseNotFound):
                        raise
                    is_reacquiring = True
                    await self._reacquire(error)
                else:
                    return None
            except GarbageTruckError as error:
                if self._ended:
                    break
                is_keep_refused = isinstance(error, Refused) and not is_reacquiring
                if not self.resume or is_keep_refused or give_up():
                    print_note(f"Error: {self.lease.resource} could not be kept and may be cleaned: {error.message}")
                    if is_being_erased(error):  # The erasure would wait for the rest of the TTL.
                        await self.release()
                    return exit_code(error)
                if not waiting:
                    print_note(
                        f"Warning: {self.lease.resource} is not kept yet; waiting for the cluster: {error.message}"
                    )
                waiting = True
                await asyncio.sleep(RETRY_DELAY_S_MIN)
        return self._report_lost_before_release(self.loss)

    def _report_lost_before_release(self, reason: str) -> Exit:
        print_note(f"Error: the lease on {self.lease.resource} was lost before it could be released: {reason}")
        return Exit.PRECONDITION
