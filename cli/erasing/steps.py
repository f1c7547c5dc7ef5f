"""The calls of `garbagetruck erase`. Each step works on many things at once, and records its result in each `Item`.

Invariants:
- An error about one thing does not stop the others. After an outage, the remaining things are not tried.
- What is marked after a prompt is what the prompt has shown.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from garbagetruck.cli.calling import run_concurrently
from garbagetruck.cli.erasing.items import Item
from garbagetruck.client import Erasure, ErasureState, Truck, errors
from garbagetruck.client.connection.failures import is_outage
from garbagetruck.client.erasing.calls import ANSWER_S_MAX, UNANSWERED, Deadline
from garbagetruck.client.erasing.things import require_nodes_root
from garbagetruck.v1.erasure_pb2 import ListPrefixResponse, Thing

CONCURRENT_CALLS_MAX = 32
CANCEL_RETRY_S_MAX = 1.0


@dataclass(frozen=True, slots=True)
class Steps:
    """The steps, for one client. Each call may take `timeout_s`, and waiting ends after so long without progress."""

    truck: Truck
    reason: str
    timeout_s: float
    request_id: str = ""

    # -- Finding -------------------------------------------------------------------------------------------------------

    async def locate_prefix(self, text: str) -> Thing:
        return await self.truck.erasing.locate(text, self.truck.erasing.start_deadline(self.timeout_s))

    async def list_prefix(self, prefix: Thing, *, only_marked: bool) -> ListPrefixResponse:
        deadline = self.truck.erasing.start_deadline(self.timeout_s)
        try:
            return await self.truck.erasing.list_prefix(prefix, deadline, only_marked=only_marked)
        except errors.FeatureNotBuilt as error:
            problem = "the node is too old to list a prefix; upgrade all nodes, or name each THING"
            raise errors.FeatureNotBuilt(problem) from error

    async def _locate(self, item: Item, deadline: Deadline) -> Thing:
        if item.thing is None:
            item.thing = await self.truck.erasing.locate(item.given, deadline)
        return item.thing

    # -- Erasing -------------------------------------------------------------------------------------------------------

    async def plan(self, items: Sequence[Item]) -> None:
        """Ask what the erasures would delete and wait for, without a change."""

        async def plan_one(item: Item, deadline: Deadline) -> None:
            item.erasure = await self._plan(item, deadline)

        await self._for_each(items, plan_one)

    async def _plan(self, item: Item, deadline: Deadline) -> Erasure:
        thing = await self._locate(item, deadline)
        planned = await self.truck.erasing.mark(thing, self.reason, deadline, dry_run=True)
        if thing.place.root_id and not item.is_listed:
            require_nodes_root(thing.place, [each.location for each in planned.targets])
        return planned

    async def mark(self, items: Sequence[Item]) -> None:
        """Mark the things. One that was planned is refused if it now stands for something else."""

        async def mark_one(item: Item, deadline: Deadline) -> None:
            thing = await self._locate(item, deadline)
            if item.erasure is None and not item.is_listed:  # The root of a prefix was checked with its listing.
                await self.truck.erasing.check_root(thing, self.reason, deadline)
            if item.erasure is not None and not thing.generation:  # Otherwise the cluster compares the generation.
                _require_same_targets(item.erasure, await self._plan(item, deadline))
            item.erasure = None  # If the command is interrupted now, the outcome is unknown.
            item.erasure = await self.truck.erasing.mark(thing, self.reason, deadline, request_id=self.request_id)

        await self._for_each(items, mark_one)

    async def wait(self, items: Sequence[Item]) -> None:
        """Wait until the marked things are erased. Each is asked about at least once, unless the cluster is silent."""
        shared = self.truck.erasing.start_deadline(self.timeout_s)
        is_silent = False

        async def wait_for_one(item: Item, _: Deadline) -> None:
            nonlocal is_silent, shared
            while True:
                assert item.erasure is not None, "an item without an error has been marked"
                before = shared
                is_late = shared.left_s < ANSWER_S_MAX and not is_silent and item not in first_items
                deadline = self.truck.erasing.start_deadline(ANSWER_S_MAX) if is_late else shared
                try:
                    item.erasure = await self.truck.erasing.wait(item.erasure, deadline, asks_once=is_late)
                except errors.NotErased as error:
                    item.erasure = error.erasure
                    is_silent = is_silent or (is_late and UNANSWERED in error.metadata)
                    is_waiting = error.erasure is not None and error.erasure.state is ErasureState.WAITING
                    if shared is before or not is_waiting:
                        raise
                else:
                    if not is_late:
                        shared = self.truck.erasing.start_deadline(self.timeout_s)
                    return

        first_items = [each for each in items if each.error is None][:CONCURRENT_CALLS_MAX]
        await self._for_each(items, wait_for_one, stops_at_outage=False)

    # -- Cancelling ----------------------------------------------------------------------------------------------------

    async def cancel(self, items: Sequence[Item], *, dry_run: bool) -> None:
        """Remove the marks. While an attempt to delete a thing is running, wait for its end."""

        async def cancel_one(item: Item, deadline: Deadline) -> None:
            thing = await self._locate(item, deadline)
            item.erasure = await self._cancel_between_attempts(thing, deadline, dry_run=dry_run)
            if item.erasure.has_begun:
                raise errors.NotErased("its deletion has begun, so a part of it may be gone", erasure=item.erasure)

        await self._for_each(items, cancel_one)

    async def _cancel_between_attempts(self, thing: Thing, deadline: Deadline, *, dry_run: bool) -> Erasure:
        was_running = False
        while True:
            try:
                return await self.truck.erasing.cancel(
                    thing, self.reason, deadline, dry_run=dry_run, request_id=self.request_id
                )
            except errors.ResourceNotFound as error:
                if not was_running:
                    raise
                raise errors.PreconditionFailed(
                    "it is too late to cancel: the deletion was running, and the erasure has ended since"
                ) from error
            except errors.ResourceBeingCleaned as error:
                is_final = dry_run or error.retry_after_s is None
                delay_s = min(error.retry_after_s or CANCEL_RETRY_S_MAX, CANCEL_RETRY_S_MAX)
                if is_final or deadline.left_s < delay_s + CANCEL_RETRY_S_MAX:
                    raise
                was_running = True
                await asyncio.sleep(delay_s)

    # -- Many things ---------------------------------------------------------------------------------------------------

    async def _for_each(
        self, items: Sequence[Item], step: Callable[[Item, Deadline], Awaitable[None]], *, stops_at_outage: bool = True
    ) -> None:
        """Run `step` for each item that has no error yet, and record its error."""
        remaining = iter([each for each in items if each.error is None])
        is_down = False

        async def work() -> None:
            nonlocal is_down
            for item in remaining:
                if is_down:
                    item.error = errors.Unavailable("it was not tried, because the cluster did not answer")
                    continue
                try:
                    await step(item, self.truck.erasing.start_deadline(self.timeout_s))
                except errors.GarbageTruckError as error:
                    item.error = error
                    if stops_at_outage and is_outage(error):
                        is_down = True

        await run_concurrently(work() for _ in range(CONCURRENT_CALLS_MAX))


def _require_same_targets(shown: Erasure, now: Erasure) -> None:
    def list_targets(erasure: Erasure) -> list[tuple[str, bool, bool]]:
        return [(each.target, each.is_kept, each.is_folder) for each in erasure.targets]

    if list_targets(shown) != list_targets(now):
        raise errors.ResourceChanged("it has changed since it was shown, and was not marked; run the command again")
