"""Faults that break the grants file or replace certificates.

Such a fault counts as having had an effect once every node reports the change in its own status.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import override

from garbagetruck.chaos.faults.fault import Fault
from garbagetruck.chaos.processes.access import API, SERVICE, Access
from garbagetruck.chaos.processes.cluster import POLL_S, Cluster
from garbagetruck.v1.access_pb2 import AccessStatus

NOTICED_S_MAX = 30.0


def get_access_control(cluster: Cluster) -> Access:
    """Return the grants and certificates of a cluster that enforces access control."""
    assert cluster.access is not None, "the scenario must set enforce=True"
    return cluster.access


async def _wait_until_all_nodes_report(cluster: Cluster, holds: Callable[[AccessStatus], bool]) -> AccessStatus | None:
    """Wait until the access status of every node satisfies `holds`.

    Return the access status of the last node that was polled, or None on timeout.
    """
    with suppress(TimeoutError):
        async with asyncio.timeout(NOTICED_S_MAX):
            waiting = list(cluster.ids)
            while True:
                status = await cluster.status(waiting[-1])
                own = [each.access for each in status.nodes if each.id == waiting[-1]] if status else []
                if own and holds(own[0]):
                    waiting.pop()
                    if not waiting:
                        return own[0]
                await asyncio.sleep(POLL_S)
    return None


class GrantsUnusable(Fault):
    """Makes the grants file empty or unreadable.

    To make the file unreadable, it is replaced by a folder, because root could read a file with any permissions.
    """

    def __init__(self, *, readable: bool) -> None:
        self.name = f"the grants file is {'empty' if readable else 'unreadable'}"
        self._readable = readable

    @override
    async def inject(self, cluster: Cluster) -> None:
        grants = get_access_control(cluster).grants
        if self._readable:
            grants.write_bytes(b"")
        else:
            grants.unlink()
            grants.mkdir()
        if seen := await _wait_until_all_nodes_report(cluster, lambda each: bool(each.grants_problem)):
            self.proof = f"every node reported the broken grants file: {seen.grants_problem}"

    @override
    async def heal(self, cluster: Cluster) -> None:
        if not self._readable:
            get_access_control(cluster).grants.rmdir()
        get_access_control(cluster).write_grants()
        await _wait_until_all_nodes_report(cluster, lambda each: not each.grants_problem)


class GrantsWrong(Fault):
    """Writes a valid grants file in which one setting of the test service's grant is wrong."""

    def __init__(self, key: str, value: str | Sequence[str]) -> None:
        self.name = f"the grants file has a wrong value for {key}"
        self._mistake = {key: value}
        self._digest = ""

    @override
    async def inject(self, cluster: Cluster) -> None:
        if before := await _wait_until_all_nodes_report(cluster, lambda each: bool(each.grants_digest)):
            self._digest = before.grants_digest
            get_access_control(cluster).write_grants(**self._mistake)
            if seen := await _wait_until_all_nodes_report(cluster, lambda each: each.grants_digest != self._digest):
                self.proof = f"every node's grants digest changed from {self._digest} to {seen.grants_digest}"

    @override
    async def heal(self, cluster: Cluster) -> None:
        get_access_control(cluster).write_grants()
        await _wait_until_all_nodes_report(cluster, lambda each: each.grants_digest == self._digest)


class CertificatesReplaced(Fault):
    """Gives the API and the test service new keys and certificates that are valid for `valid_s`.

    Healing does not restore the old certificates.
    """

    def __init__(self, valid_s: float) -> None:
        self.name = f"the certificates are replaced by ones that are valid for {valid_s:g} s"
        self._valid_s = valid_s

    @override
    async def inject(self, cluster: Cluster) -> None:
        # The expiry times differ, so that the two certificates can be distinguished in the status.
        get_access_control(cluster).issue_certificate(SERVICE, self._valid_s - 2)
        end_ms = get_access_control(cluster).issue_certificate(API, self._valid_s).timestamp() * 1_000
        if await _wait_until_all_nodes_report(
            cluster, lambda each: any(one.expires_wall_ms == end_ms for one in each.expiries)
        ):
            self.proof = "every node reported the expiry time of the new certificate"
