"""Commits refused calls as signs of life, so that a failing check deletes nothing.

Invariants:
- A sign is committed even if its caller hangs up, and is tried again while there is no leader.
- Only what changes the state enters the log. A stranger adds at most one id for each renewal by the real holder.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import structlog
from msgspec.structs import replace

from garbagetruck.base.batching import batched
from garbagetruck.cluster.access.guard import Access
from garbagetruck.cluster.errors import OperatingError, Overloaded
from garbagetruck.cluster.gateway import Consistency, Gateway
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.model import DEFAULT_NAMESPACE, LockoutCause
from garbagetruck.cluster.machine.operations import NoteRefusal, PauseCleanups
from garbagetruck.cluster.machine.outcomes import Reason, Refused
from garbagetruck.cluster.machine.queries import LeaseFilter
from garbagetruck.cluster.machine.validation import ITEMS_PER_OPERATION_MAX

WAITING_IDS_MAX = 200_000
"""Signs that would change nothing, as far as this node knows, may take a tenth of this."""
HOLDER_WEIGHT = 500
"""Looking up a holder costs about as much as so many ids."""
RESOURCE_WEIGHT = 2
"""Likewise for a resource."""
ROUND_TIMEOUT_S = 3.0
ROUND_PAUSE_S = 0.02
PAUSE_REASON = "a holder was refused during an upgrade; check its grant and `cleanup preview` before you resume"
CANNOT_CONNECT = "holders could not connect during an upgrade; check the certificates and `cleanup preview` first"

Owns = Callable[[str], bool]
"""Whether a caller may act as this holder."""

_log = structlog.get_logger(__name__)


class SignsOfLife:
    """Works in rounds: one linearizable read and at most one commit for all signs that wait."""

    def __init__(self, gateway: Gateway, machine: Machine) -> None:
        self._gateway = gateway
        self._machine = machine
        self._waiting: dict[tuple[NoteRefusal, Owns | None], asyncio.Event] = {}
        self._ids = 0
        self._task: asyncio.Task[None] | None = None

    def add(self, sign: NoteRefusal, owns: Owns | None = None) -> asyncio.Event:
        """Returns an event that is set when the sign is in the state. Raises `Overloaded`.

        With `owns`, the call was not judged yet. Its ids then count only if their holders turn out to be others.
        """
        if sign.proven and not self._machine.features.wide_lockouts:
            sign = replace(sign, proven=False)
        if (sign, owns) not in self._waiting:
            if self._ids >= WAITING_IDS_MAX or (self._ids >= WAITING_IDS_MAX // 10 and not self._is_news(sign)):
                raise Overloaded("too many refused renewals wait to be recorded; ask another node, or later")
            self._ids += _size(sign)
            self._waiting[sign, owns] = asyncio.Event()
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._run(), name="signs-of-life")
        return self._waiting[sign, owns]

    async def report_lockouts(self, access: Access) -> None:
        """Commit what keeps holders from connecting to this node now. The node never sees their failed handshakes."""
        with suppress(Overloaded):  # the next call tries again
            if removed := access.history.removed_authorities:
                await self.add(NoteRefusal(0, DEFAULT_NAMESPACE, "", cause=LockoutCause.AUTHORITY_REMOVED)).wait()
                access.note_removal_told(removed)
            if not access.certificate_valid:
                self.add(NoteRefusal(0, DEFAULT_NAMESPACE, "", cause=LockoutCause.API_CERTIFICATE))

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def _run(self) -> None:
        while self._waiting:
            signs = list(self._waiting)
            try:
                if await self._commit(signs):
                    for sign, owns in signs:
                        self._ids -= _size(sign)
                        self._waiting.pop((sign, owns)).set()
            except OperatingError as error:
                await asyncio.sleep(error.retry_after_ms / 1_000)
            except Exception:  # noqa: BLE001 - nobody awaits this task; the next sign starts it again
                _log.exception("signs_of_life_failed_by_a_bug")
                return
            await asyncio.sleep(ROUND_PAUSE_S)

    async def _commit(self, waiting: list[tuple[NoteRefusal, Owns | None]]) -> bool:
        """Returns whether they are settled. Older members cannot read a sign, so the namespace is paused for them."""
        await self._gateway.read(Consistency.LINEARIZABLE, timeout_s=ROUND_TIMEOUT_S)
        signs = (self._of_others(sign, owns) if owns else sign for sign, owns in waiting)
        news = list(filter(self._is_news, signs))
        entered_ms = self._gateway.entered_ms()
        merged = self._merged([each for each in news if self._is_readable(each)])
        operations: list[NoteRefusal | PauseCleanups] = [replace(each, entered_ms=entered_ms) for each in merged]
        paused = sorted({"" if each.cause else each.namespace for each in news if not self._is_readable(each)})
        operations += [
            PauseCleanups(entered_ms, name, "", "", PAUSE_REASON if name else CANNOT_CONNECT) for name in paused
        ]
        outcomes = await self._gateway.submit(operations, timeout_s=ROUND_TIMEOUT_S) if operations else ()
        return not any(isinstance(each, Refused) and each.reason is Reason.REQUEST_TOO_OLD for each in outcomes)

    def _of_others(self, sign: NoteRefusal, owns: Owns) -> NoteRefusal:
        def foreign(ids: tuple[str, ...]) -> tuple[str, ...]:
            holders = zip(ids, self._machine.holders_by_id(sign.namespace, ids), strict=True)
            return tuple(each for each, holder in holders if holder is not None and not owns(holder))

        return replace(sign, lease_ids=foreign(sign.lease_ids), session_ids=foreign(sign.session_ids))

    def _is_readable(self, sign: NoteRefusal) -> bool:
        features = self._machine.features
        return features.wide_lockouts if sign.resources or sign.prefixes or sign.cause else features.lockouts

    def _is_news(self, sign: NoteRefusal) -> bool:
        machine = self._machine
        namespace = machine.namespace(sign.namespace)
        if namespace is None:
            return False
        if self._is_readable(sign):
            return machine.refusal_changes_state(sign)
        if sign.resources or sign.prefixes or sign.cause:
            return machine.refusal_changes_state(sign) and not (
                machine.cleanups_paused if sign.cause else namespace.paused
            )
        known = any(machine.holders_by_id(sign.namespace, sign.lease_ids + sign.session_ids))
        if sign.holder and not known:
            page = machine.leases(LeaseFilter(sign.namespace, holder=sign.holder), 0, 1, machine.clock_ms)
            known = bool(page.items or page.next_after)
        return known and not namespace.paused

    def _merged(self, signs: list[NoteRefusal]) -> Iterator[NoteRefusal]:
        """The same signs in few operations, without ids that are repeated or change nothing."""
        groups: dict[tuple[str, str, bool, str], set[Any]] = {}
        for sign in signs:
            for field in "lease_ids", "session_ids", "resources", "lost":
                groups.setdefault((sign.namespace, sign.grant, sign.keep, field), set()).update(getattr(sign, field))
        wide = (each for each in signs if each.holder or each.prefixes or each.cause)
        yield from dict.fromkeys(replace(each, lease_ids=(), session_ids=()) for each in wide)
        for (namespace, grant, keep, field), ids in groups.items():
            blank: Any = NoteRefusal(0, namespace, grant, keep=keep)
            new = [each for each in sorted(ids) if self._is_news(replace(blank, **{field: (each,)}))]
            for batch in batched(new, ITEMS_PER_OPERATION_MAX):
                yield replace(blank, **{field: tuple(batch)})


def _size(sign: NoteRefusal) -> int:
    named = len(sign.lease_ids) + len(sign.session_ids) + RESOURCE_WEIGHT * (len(sign.resources) + len(sign.lost))
    return named + (HOLDER_WEIGHT if sign.holder or sign.prefixes else 1)
