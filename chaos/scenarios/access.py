"""Scenarios in which grants and certificates break or change. No file of a running holder may be deleted."""

import asyncio
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path
from typing import override

import grpc
import grpc.aio

from garbagetruck.base.units import DAY_S
from garbagetruck.chaos.faults.access import CertificatesReplaced, GrantsUnusable, GrantsWrong, get_access_control
from garbagetruck.chaos.faults.fault import Fault
from garbagetruck.chaos.history import Attempt, History
from garbagetruck.chaos.model import Lifetime
from garbagetruck.chaos.processes.access import SERVICE, tls_address
from garbagetruck.chaos.processes.cluster import Cluster
from garbagetruck.chaos.processes.settings import CALM
from garbagetruck.chaos.scenarios.scenario import scenario
from garbagetruck.chaos.stage import PROGRESS_S_MAX, Stage, set_up_namespace
from garbagetruck.chaos.workload import sessions
from garbagetruck.chaos.workload.caller import RecordingCaller, RunContext
from garbagetruck.client.connection.endpoints import CHANNEL_OPTIONS, Stubs
from garbagetruck.client.world import boottime_ns
from garbagetruck.v1 import cleanup_spec_pb2, event_pb2

NAMESPACE = "services"
TTLS_MS = (1_000, 3_000, 60_000, 3_600_000, 86_400_000)
SHORT_MS = 3_000
"""The longest TTL that counts as short. Leases with a short TTL expire during a fault."""
RENEW_S = 0.25
CERTIFICATE_S = 15.0
DENIED = "PERMISSION_DENIED"
MISTAKES = {"proofs": ["dns:nobody"], "holders": ["other"], "namespaces": ["other"]}

access_scenario = partial(scenario, covers=(28,), enforce=True, settings=CALM)


@access_scenario("grants-broken")
async def grants_broken(stage: Stage) -> None:
    """The grants file becomes empty, unreadable, then wrong: no file is deleted, for TTLs from a second to a day."""
    cluster = stage.cluster
    token = get_access_control(cluster).service_token
    nodes = {each: Stubs(cluster.channel(cluster.nodes[each].api, token)) for each in cluster.ids}
    async with _run_holders(stage, "unusable", nodes) as holders:
        for readable in (True, False):
            async with stage.with_fault(GrantsUnusable(readable=readable)):
                await _check_running_holders_keep_files(stage, holders)
        stage.check("the last good grants stayed in force", holds=not any(each.denials for each in holders))
    for key, value in MISTAKES.items():
        async with _run_holders(stage, key, nodes) as holders:
            await _check_denied_holders(stage, GrantsWrong(key, value), holders)


async def _check_denied_holders(stage: Stage, fault: Fault, holders: Sequence[_Holder]) -> None:
    """Deny the holders' renewals with a fault. Check that their files stay, and that the denials are recorded.

    After the fault is healed, check that the leases with a long TTL are renewed again.
    """
    long = [each for each in holders if each.ttl_ms > SHORT_MS]
    async with stage.with_fault(fault):
        await _check_running_holders_keep_files(stage, holders)
        stage.check(f"renewals fail with {DENIED}", holds=all(each.denials for each in holders))
        request = event_pb2.ListEventsRequest(namespace=NAMESPACE, types=[event_pb2.EVENT_TYPE_HOLDER_REFUSED])
        stubs = stage.cluster.apis[await stage.leader()]
        unrecorded = {each.caller.name for each in long}
        while unrecorded:
            page = await stubs.event.ListEvents(request, timeout=PROGRESS_S_MAX)
            unrecorded -= {each.holder for each in page.events}
            request.page_token = page.next_page_token
            if not request.page_token:
                break
        stage.check(
            "every holder that was denied the renewal of a long lease must appear in an event; holders without an"
            f" event: {sorted(unrecorded)}",
            holds=not unrecorded,
        )
    renewed = await stage.poll_until(PROGRESS_S_MAX, lambda: not any(each.lifetime.denied for each in long))
    stage.check("the long leases are renewed again", holds=renewed)


@access_scenario("certificates-replaced", times=6, size=100)
async def certificates_replaced(stage: Stage) -> None:
    """The certificates of the API and of 100 sessions (--size) are replaced under load: no heartbeat fails."""
    access = get_access_control(stage.cluster)
    # The short certificates expire during the run, so the clients are forced to load their replacements.
    access.issue_certificate(SERVICE, 2 * CERTIFICATE_S)
    endpoints = [tls_address(each) for each in stage.cluster.endpoints]
    await set_up_namespace(stage.cluster, sessions.NAMESPACE)
    async with sessions.run_session_process(
        endpoints, stage.plan.size, ttl_s=sessions.TTL_S, **access.files(SERVICE)
    ) as process:
        for _ in range(stage.plan.times):
            await stage.run_fault(CertificatesReplaced(CERTIFICATE_S), CERTIFICATE_S / 4, recovers=False)
        await stage.run_fault(CertificatesReplaced(DAY_S), CERTIFICATE_S)
        refused = await process.acquire()
        stage.check(f"all sessions acquire with their new certificate; refused: {refused}", holds=not refused)
        seen = await process.fetch_heartbeat_stats()
    stage.add_measurements_to_report(**asdict(seen))
    stage.check_timing(
        f"no heartbeat is missed: {seen.renewals} succeeded, {seen.renewals_failed} failed, {seen.sessions_lost} lost",
        holds=bool(seen.renewals) and not seen.renewals_failed and not seen.sessions_lost,
    )


@access_scenario("certificate-expires")
async def certificate_expires(stage: Stage) -> None:
    """A client's certificate expires, first on open connections and then before a reconnect: no file is deleted."""
    for reconnects in (False, True):
        fault = _CertificateExpires(stage.cluster, reconnects=reconnects)
        async with (
            _run_holders(stage, "new" if reconnects else "open", fault.nodes) as fault.holders,
            stage.with_fault(fault),
        ):
            await _check_running_holders_keep_files(stage, fault.holders)


@dataclass(slots=True)
class _Holder:
    """A holder with one lease on one file.

    The lease is renewed every `RENEW_S` whatever its TTL, so that the fault also hits a lease that lasts a day.
    """

    caller: RecordingCaller
    file: Path
    ttl_ms: int
    lifetime: Lifetime = field(default_factory=Lifetime)
    denials: int = 0
    silent: bool = False
    """True while the holder sends no renewals."""
    certificate_expired: bool = False
    """True if the holder's certificate expired while its lease was still valid."""

    async def acquire(self, stage: Stage, *, in_session: bool = False) -> Attempt:
        caller = self.caller
        session_id = ""
        self.file.touch()
        if in_session:
            session_id = (await caller.open_session(caller.fresh_request_id(), ttl_ms=self.ttl_ms)).session_id
        cleanup = cleanup_spec_pb2.CleanupSpec(handler="file", parameters={"path": self.file.name})
        answer = await caller.acquire(
            self.file.name, caller.fresh_request_id(), ttl_ms=self.ttl_ms, session_id=session_id, cleanup=cleanup
        )
        if not answer.ok:
            stage.abort_as_undecided(f"the fault ({caller.name} could not acquire its lease: {answer.reason})")
        self.lifetime.extend(answer.sent_ns, answer.remaining_ms)
        return answer

    async def renew_forever(self, lease: Attempt) -> None:
        """Renew the lease or its session until cancelled, and count the denied renewals."""
        renew = self.caller.renew_session if lease.session_id else self.caller.renew
        while True:
            await asyncio.sleep(RENEW_S)
            if self.silent:
                continue
            answer = await renew(lease.session_id or lease.lease_id, ttl_ms=self.ttl_ms)
            self.lifetime.extend(answer.sent_ns, answer.remaining_ms)
            if answer.reason == DENIED:
                self.denials += 1
                self.lifetime.deny(answer.ended_ns)

    @property
    def is_protected(self) -> bool:
        """True if the cluster must not delete the holder's file at this moment."""
        return self.lifetime.denied or self.certificate_expired or boottime_ns() < self.lifetime.until_ns


def _create_holder(stage: Stage, name: str, nodes: dict[str, Stubs], ttl_ms: int) -> _Holder:
    # The holder's calls are recorded apart from the run's, because this scenario checks the holder's file directly.
    context = RunContext(nodes=nodes, history=History(), now_ns=boottime_ns)
    return _Holder(RecordingCaller(name, context, stage.random, NAMESPACE), stage.cluster.files / name, ttl_ms)


@asynccontextmanager
async def _run_holders(stage: Stage, name: str, nodes: dict[str, Stubs]) -> AsyncIterator[Sequence[_Holder]]:
    """Run two holders for each TTL during the block: one with a plain lease, and one with a session.

    The namespace's brake is disabled, so that it cannot be what protects their files.
    """
    await set_up_namespace(stage.cluster, NAMESPACE)
    holders = []
    tasks = []
    async with asyncio.TaskGroup() as group:
        for ttl_ms in reversed(TTLS_MS):
            for kind in ("lease", "session"):
                holder = _create_holder(stage, f"{SERVICE}-{name}-{kind}-{ttl_ms}", nodes, ttl_ms)
                holders.append(holder)
                lease = await holder.acquire(stage, in_session=kind == "session")
                tasks.append(group.create_task(holder.renew_forever(lease)))
        yield holders
        for task in tasks:
            task.cancel()


async def _check_running_holders_keep_files(stage: Stage, holders: Sequence[_Holder]) -> None:
    """Wait until the file of a crashed holder is deleted, and then check that the running holders' files remain.

    The crashed holder's lease ends after all the short leases. So once its file is gone, any wrong deletion of the
    other files would already have been due.
    """
    crashed = _create_holder(stage, stage.caller.fresh_request_id(), stage.cluster.apis, SHORT_MS + 1_000)
    await crashed.acquire(stage)
    deleted = await stage.poll_until(PROGRESS_S_MAX, lambda: not crashed.file.exists())
    stage.check("I4: a crashed holder's file is deleted meanwhile", holds=deleted)
    gone = [each for each in holders if not each.file.exists()]
    wrongly_deleted = [each.file.name for each in gone if each.is_protected]
    stage.check(
        f"I12: the files of {len(holders)} running holders must not be deleted; deleted: {wrongly_deleted}",
        holds=not wrongly_deleted,
    )
    if gone and not wrongly_deleted:
        stage.mark_undecided(
            f"the fault aimed at the holder of {gone[0].file.name} (that holder got no response within its TTL, so its"
            " file was allowed to be deleted)"
        )


class _CertificateExpires(Fault):
    """Lets the test service's certificate expire.

    The constructor issues a short-lived certificate, and creates the stubs in `nodes` that use it. `inject` waits for
    the expiry. If `reconnects` is true, the first call after the expiry needs a new TLS handshake. That handshake
    fails, so no node ever sees and denies a renewal.
    """

    def __init__(self, cluster: Cluster, *, reconnects: bool) -> None:
        self.name = f"the service's certificate expires, with {'new' if reconnects else 'open'} connections"
        self.holders: Sequence[_Holder] = ()
        self._reconnects = reconnects
        self._end_s = get_access_control(cluster).issue_certificate(SERVICE, CERTIFICATE_S / 2).timestamp()
        pem = {kind: Path(path).read_bytes() for kind, path in get_access_control(cluster).files(SERVICE).items()}
        self._credentials = grpc.ssl_channel_credentials(pem["authority"], pem["key"], pem["certificate"])
        self._channels: list[grpc.aio.Channel] = []
        self.nodes: dict[str, Stubs] = {}
        self._connect(cluster)

    def _connect(self, cluster: Cluster) -> None:
        for node_id, api in zip(cluster.ids, cluster.endpoints, strict=True):
            self._channels.append(grpc.aio.secure_channel(tls_address(api), self._credentials, CHANNEL_OPTIONS))
            self.nodes[node_id] = Stubs(self._channels[-1])

    @override
    async def inject(self, cluster: Cluster) -> None:
        await asyncio.sleep(self._end_s - RENEW_S - time.time())
        for each in self.holders:
            each.silent = self._reconnects
        await asyncio.sleep(self._end_s - time.time())
        for each in self.holders:
            each.certificate_expired = each.is_protected
        if self._reconnects:
            await asyncio.sleep(1 + RENEW_S)  # Certificates expire with a precision of whole seconds.
            self._connect(cluster)
            for each in self.holders:
                each.silent = False

    @override
    async def heal(self, cluster: Cluster) -> None:
        # On an open connection, renewals are accepted for another day, so only an acquire proves the expiry.
        caller = self.holders[0].caller
        reason = (await caller.acquire("after-the-end", caller.fresh_request_id(), ttl_ms=SHORT_MS)).reason
        expected_reasons = ("UNAVAILABLE",) if self._reconnects else ("UNAUTHENTICATED", DENIED)
        if reason in expected_reasons:
            self.proof = f"an acquire failed with {reason}"
        for each in self.holders:
            each.silent = True
        for channel in self._channels:
            await channel.close()
