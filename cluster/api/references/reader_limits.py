"""Predicts whether a quota or an alarm would refuse a reader's lease on a file that rows hold.

A client raises whatever error its session or its acquire gets, but `use` of such a file must succeed without the lease.
So `FindOwner` must not name a resource that cannot be leased. What it cannot foresee, such as a holder's own quota, it
learns from the refused acquire: that is answered like a resource that has just gone, so the client asks again.

This is only a hint, in one node's memory. The state machine enforces the limits.
"""

import asyncio
from collections import OrderedDict
from contextlib import suppress

from garbagetruck.cluster.gateway import PeerStatus, PeerUnreachable
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import MemberRecord, Resource

REFUSAL_S = 2.0
"""How long a refusal is remembered. The client asks again at once."""
REFUSALS_MAX = 10_000
"""The most refusals that are remembered. Beyond this, the oldest is dropped."""
ALARM_KNOWN_S = 0.5
"""How long the members' answers about their alarms are reused."""
ASK_MEMBER_S_MAX = 0.2
ALARM = "the disk or memory of a node is almost full, so new leases are refused"

RefusalKey = tuple[str, str, str]
"""The namespace, the name of the caller's grant, and the file's target."""


def describe_full_quota(machine: Machine, namespace: str, owner: Resource | None) -> str:
    """Return which quota would refuse a reader's session, or its lease on `owner` or on a new resource, or else ""."""
    settings = machine.namespace(namespace)
    assert settings is not None, "the call's namespace must have been checked"
    usage = machine.usage(namespace)
    quotas = {
        "sessions_max": usage.sessions >= settings.limits.sessions_max,
        "leases_max": usage.leases >= settings.limits.leases_max,
        "resources_max": owner is None and usage.resources >= settings.limits.resources_max,
        "leases_per_resource_max": owner is not None and len(owner.leases) >= machine.bounds.leases_per_resource_max,
    }
    return next((f"namespace {namespace!r} has reached {name}" for name, is_full in quotas.items() if is_full), "")


class ReaderLimits:
    """What one node has recently learned about refusals of readers' leases. Use it only on the main loop."""

    def __init__(self, machine: Machine, peers: PeerStatus) -> None:
        self._machine = machine
        self._peers = peers
        self._refusals: OrderedDict[RefusalKey, tuple[float, str]] = OrderedDict()
        self._has_alarm = False
        self._alarm_known_until_s = 0.0
        self._asking = asyncio.Lock()

    def record_refusal(self, key: RefusalKey, reason: str) -> None:
        self._refusals.pop(key, None)
        self._refusals[key] = (asyncio.get_running_loop().time() + REFUSAL_S, reason)
        if len(self._refusals) > REFUSALS_MAX:
            self._refusals.popitem(last=False)

    def find_refusal(self, key: RefusalKey) -> str:
        """Return why such a lease has just been refused, or ""."""
        until_s, reason = self._refusals.get(key, (0.0, ""))
        return reason if asyncio.get_running_loop().time() < until_s else ""

    async def has_alarm(self) -> bool:
        """Return True if a member says that its disk or memory is almost full. Only the leader would know by itself."""
        loop = asyncio.get_running_loop()
        async with self._asking:
            if loop.time() >= self._alarm_known_until_s:
                self._has_alarm = any(await asyncio.gather(*map(self._ask_for_alarm, self._machine.members())))
                self._alarm_known_until_s = loop.time() + ALARM_KNOWN_S
        return self._has_alarm

    async def _ask_for_alarm(self, member: MemberRecord) -> bool:
        with suppress(PeerUnreachable, TimeoutError):
            async with asyncio.timeout(ASK_MEMBER_S_MAX):
                status = await self._peers.fetch_status(member)
                return status.storage_low or status.memory_low
        return False
