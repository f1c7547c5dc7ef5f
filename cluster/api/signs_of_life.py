"""Commits refused calls as signs of life, so that a failing access check does not cause deletions.

A "sign of life" is a `NoteRefusal` operation. It records that a holder is alive although its call was refused.

Invariants:
- A sign is committed even if its caller disconnects, and is retried while there is no leader.
- Only signs that change the state enter the Raft log. So each time that the real holder renews, an unauthorized caller
  can add at most one lease or session id to the log.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import batched
from typing import Any

import structlog
from msgspec.structs import replace

from garbagetruck.cluster.access.guard import Access
from garbagetruck.cluster.errors import OperatingError, Overloaded
from garbagetruck.cluster.gateway import Consistency, Gateway
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import DEFAULT_NAMESPACE, LockoutCause
from garbagetruck.cluster.machine.records.operations import NoteRefusal
from garbagetruck.cluster.machine.records.outcomes import Reason, Refused
from garbagetruck.cluster.machine.records.validation import ITEMS_PER_OPERATION_MAX

WAITING_IDS_MAX = 200_000
"""The size limit, in lease and session ids, of the queue of records that a refused caller is still alive.

Once the queue is a tenth full, it rejects records that would change nothing according to this node's state.
"""
HOLDER_WEIGHT = 500
"""How much a queued record of a refused call counts toward the limit `WAITING_IDS_MAX`, if it names a holder.

Looking up a holder costs about as much as looking up this many lease ids.
"""
RESOURCE_WEIGHT = 2
"""How much each resource in a queued record of a refused call counts toward the queue's limit, `WAITING_IDS_MAX`.

Looking up a resource costs about as much as looking up this many lease ids.
"""
ROUND_TIMEOUT_S = 3.0
ROUND_PAUSE_S = 0.02

Owns = Callable[[str], bool]
"""A predicate that returns True if the caller may use the given holder name."""

_log = structlog.get_logger(__name__)


class SignsOfLife:
    """Queues signs of life (records that a refused caller is still alive), and commits them in the background.

    Each round handles all queued signs with one linearizable read and at most one commit.
    """

    def __init__(self, gateway: Gateway, machine: Machine) -> None:
        self._gateway = gateway
        self._machine = machine
        self._waiting: dict[tuple[NoteRefusal, Owns | None], asyncio.Event] = {}
        self._queued_weight = 0
        self._task: asyncio.Task[None] | None = None

    def add(self, sign: NoteRefusal, owns: Owns | None = None) -> asyncio.Event:
        """Queue a record that a refused holder is alive, and return an event that is set once the record is committed.

        The event is also set if the record turns out to change nothing. Raise `Overloaded` if the queue rejects the
        record (see `WAITING_IDS_MAX`).

        If the call's access check was not finished, pass `owns`, which tests whether the caller may use a holder name.
        The caller's own leases and sessions are then dropped from the record, because the check would not have refused
        those.
        """
        if (sign, owns) not in self._waiting:
            is_full = self._queued_weight >= WAITING_IDS_MAX
            is_busy = self._queued_weight >= WAITING_IDS_MAX // 10
            if is_full or (is_busy and not self._would_change_state(sign)):
                raise Overloaded(
                    "too many refused renewals are waiting to be recorded; try another node, or retry later"
                )
            self._queued_weight += _queue_weight(sign)
            self._waiting[sign, owns] = asyncio.Event()
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._commit_all_queued_signs(), name="signs-of-life")
        return self._waiting[sign, owns]

    async def report_lockouts(self, access: Access) -> None:
        """If a client CA was removed or a certificate is invalid, record that holders cannot connect here.

        These holders would otherwise look dead, because the node never sees their failed TLS handshakes.
        """
        with suppress(Overloaded):  # The next call of this method retries.
            if removed := access.history.unreported_removed_authorities:
                await self.add(NoteRefusal(0, DEFAULT_NAMESPACE, "", cause=LockoutCause.AUTHORITY_REMOVED)).wait()
                access.mark_removal_reported(removed)
            if not access.certificate_valid:
                self.add(NoteRefusal(0, DEFAULT_NAMESPACE, "", cause=LockoutCause.API_CERTIFICATE))

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _commit_all_queued_signs(self) -> None:
        while self._waiting:
            signs = list(self._waiting)
            try:
                if await self._commit_signs(signs):
                    for sign, owns in signs:
                        self._queued_weight -= _queue_weight(sign)
                        self._waiting.pop((sign, owns)).set()
            except OperatingError as error:
                await asyncio.sleep(error.retry_after_ms / 1_000)
            except Exception:  # noqa: BLE001 - nobody awaits this task; the next sign starts it again
                _log.exception("signs_of_life_failed_by_a_bug")
                return
            await asyncio.sleep(ROUND_PAUSE_S)

    async def _commit_signs(self, waiting: list[tuple[NoteRefusal, Owns | None]]) -> bool:
        """Commit those queued `NoteRefusal` operations that would change the state.

        Return False if they must be retried.
        """
        await self._gateway.read(Consistency.LINEARIZABLE, timeout_s=ROUND_TIMEOUT_S)
        signs = (self._drop_ids_owned_by_caller(sign, owns) if owns else sign for sign, owns in waiting)
        effective = list(filter(self._would_change_state, signs))
        entered_ms = self._gateway.entered_ms()
        operations = [replace(each, entered_ms=entered_ms) for each in self._merge_signs(effective)]
        outcomes = await self._gateway.submit(operations, timeout_s=ROUND_TIMEOUT_S) if operations else ()
        return not any(isinstance(each, Refused) and each.reason is Reason.REQUEST_TOO_OLD for each in outcomes)

    def _drop_ids_owned_by_caller(self, sign: NoteRefusal, owns: Owns) -> NoteRefusal:
        """Return the `NoteRefusal` with only the ids of leases and sessions that exist and belong to others.

        A lease or session belongs to others if the caller is not permitted to use its holder's name.
        """

        def ids_of_other_holders(ids: tuple[str, ...]) -> tuple[str, ...]:
            holders = zip(ids, self._machine.holders_by_id(sign.namespace, ids), strict=True)
            return tuple(each for each, holder in holders if holder is not None and not owns(holder))

        return replace(
            sign, lease_ids=ids_of_other_holders(sign.lease_ids), session_ids=ids_of_other_holders(sign.session_ids)
        )

    def _would_change_state(self, sign: NoteRefusal) -> bool:
        """Return True if committing this `NoteRefusal` would change the state."""
        return self._machine.namespace(sign.namespace) is not None and self._machine.refusal_changes_state(sign)

    def _merge_signs(self, signs: list[NoteRefusal]) -> Iterator[NoteRefusal]:
        """Merge `NoteRefusal` operations, which record that a refused caller is alive, into as few as possible.

        Drop duplicate lease and session ids, and ids for which the record would change nothing.
        """
        groups: dict[tuple[str, str, bool, str], set[Any]] = {}
        for sign in signs:
            for field in "lease_ids", "session_ids", "resources", "lost":
                groups.setdefault((sign.namespace, sign.grant, sign.keep, field), set()).update(getattr(sign, field))
        wide = (each for each in signs if each.holder or each.prefixes or each.cause)
        yield from dict.fromkeys(replace(each, lease_ids=(), session_ids=()) for each in wide)
        for (namespace, grant, keep, field), ids in groups.items():
            blank: Any = NoteRefusal(0, namespace, grant, keep=keep)
            new = [each for each in sorted(ids) if self._would_change_state(replace(blank, **{field: (each,)}))]
            for batch in batched(new, ITEMS_PER_OPERATION_MAX):
                yield replace(blank, **{field: batch})


def _queue_weight(sign: NoteRefusal) -> int:
    """Return how much this `NoteRefusal` counts toward the queue's size limit, `WAITING_IDS_MAX`."""
    named = len(sign.lease_ids) + len(sign.session_ids) + RESOURCE_WEIGHT * (len(sign.resources) + len(sign.lost))
    return named + (HOLDER_WEIGHT if sign.holder or sign.prefixes else 1)
