"""A fleet and a cluster with production's settings, whose time is skipped in steps of one heartbeat.

The machine, the notices and the metrics are real. This module plays the programs, their streams, Raft and the executor.
"""

from dataclasses import dataclass
from functools import partial
from random import Random

from msgspec.structs import replace

from garbagetruck.base.units import DAY_MS, HOUR_MS, MINUTE_MS
from garbagetruck.cluster import notices
from garbagetruck.cluster.machine.namespaces import DEFAULT_CLEANUP
from garbagetruck.cluster.machine.records import TICKET_HOLDER, BrakeSettings, CleanupSpec, ReportResult
from garbagetruck.cluster.machine.records.operations import DiscardAbsent, NoteAbsentHost, NoteStreamClosed
from garbagetruck.cluster.machine.records.outcomes import ResourceChanged
from garbagetruck.cluster.machine.snapshots import capturing, loading
from garbagetruck.cluster.observe.metrics import NodeMetrics
from garbagetruck.cluster.status import HandlerFacts, NodeRole
from tests.support.integrity import state_of
from tests.support.machine_driver import MachineDriver, file, founder
from tests.unit.observe.node import a_node
from tests.unit.observe.scrapes import Scrapes

TTL_MS = 10_000
BEAT_MS = 3_000
ON_TIME_MS = TTL_MS // 2
STREAM_OUTLASTS_CUT_MS = 27_000
GRACE_MS = 15 * MINUTE_MS
ABSENT_MS_MAX = DAY_MS
SCRATCH = "scratch"


@dataclass(eq=False)
class Pod:
    """A program on a host of its own."""

    host: str
    session: str
    job: object = None
    """The lease of its open block."""
    native_until_ms: int = 0


class Site:
    def __init__(self, seed):
        self.random = Random(seed)
        self.log = MachineDriver().begin(
            cleanup=replace(DEFAULT_CLEANUP, grace_ms_min=GRACE_MS),
            brake=BrakeSettings(),
            members=(founder(1), founder(2), founder(3)),
        )
        self.log.budget_keeps(64)
        self.machine = self.log.machine
        self.nodes = {name: self.start_node(name) for name in ("n1", "n2", "n3")}
        self.leader = "n1"
        self.scrapes = Scrapes()
        self.pods = []
        self.has_work = True
        self.result = ReportResult.DONE
        self.stream_ends_ms = {}
        """Of the sessions that are cut off."""
        self.written_until_ms = {}
        """Of the folders of jobs that timed out."""
        self.deleted_ms = {}
        self.discarded = 0
        self.complaints = {}
        """By kind, the first notice that fails `status --strict`, or overdue row that changes the headline."""
        self.information = set()

    # -- pods -----------------------------------------------------------------------------------------------------

    def scale_out(self, size):
        log = self.log
        while len(self.pods) < size:
            log.at_ms += 1
            host = f"{log.draw('host')}-0123456789abcdef"
            session = log.session(f"temp@{host}", TTL_MS).id
            log.one(replace(log.heartbeat(session), stream_id="stream", on_time_ms=ON_TIME_MS))
            self.pods.append(Pod(host, session))

    def kill(self, pods):
        """As on a real node, the close of a stream shows no exit once a heartbeat is late."""
        log = self.log
        for pod in list(pods):
            self.pods.remove(pod)
            heard_ms = self.machine.last_session_renewal_ms(pod.session)
            if log.at_ms - heard_ms < ON_TIME_MS:
                log.one(NoteStreamClosed(log.at_ms, "default", pod.session, "stream", heard_ms))

    def cut(self, pods):
        for pod in list(pods):
            self.pods.remove(pod)
            self.stream_ends_ms[pod.session] = self.log.at_ms + STREAM_OUTLASTS_CUT_MS

    def begin_job(self, pod, *, is_local=False):
        name = self.log.draw("job")
        local = CleanupSpec(SCRATCH, (("host", pod.host), ("path", name)), f"worker:/{SCRATCH}/{pod.host}/{name}")
        cleanup = local if is_local else file(name)
        pod.job = self.log.lease(name, f"temp@{pod.host}", session=pod.session, cleanup=cleanup)

    def end_job(self, pod):
        self.log.release(pod.job.id)
        pod.job = None

    def hand_over(self, name, ttl_ms):
        self.log.one(replace(self.log.acquiring(name, TICKET_HOLDER, ttl_ms), is_ticket=True))

    def _work(self, pod):
        """Play a minute of a pod. A job takes about a quarter of an hour, and the pause after it five minutes."""
        chance = self.random.random()
        if chance < 0.05:
            pod.native_until_ms = self.log.at_ms + self.random.choice([18_000, 18_000, 90_000])
        elif pod.job is None and chance < 0.25:
            self.begin_job(pod, is_local=self.random.random() < 0.3)
        elif pod.job is not None and chance < 0.12:
            ending = self.random.choices(["done", "ticket", "timeout"], [7, 2, 1])
            if ending == ["ticket"]:
                self.hand_over(pod.job.resource, HOUR_MS)
            elif ending == ["timeout"]:
                self.written_until_ms[pod.job.resource] = self.log.at_ms + GRACE_MS + 10 * MINUTE_MS
            self.end_job(pod)

    # -- nodes ----------------------------------------------------------------------------------------------------

    def start_node(self, name):
        return NodeMetrics(partial(self._status, name), self.machine)

    def restart_nodes(self):
        for name in self.nodes:
            self.nodes[name] = None
            self.leader = next(each for each, metrics in self.nodes.items() if metrics)
            self.log.enter_epoch(self.leader)
            self.run(1)
            self.machine.restore(loading.read(list(capturing.write(state_of(self.machine), 1, 1)))[1])
            self.nodes[name] = self.start_node(name)
            self.run(1)

    def _status(self, name):
        common = {"node_id": name, "leader_id": self.leader, "clock_ms": self.log.at_ms}
        if name != self.leader:
            return a_node(role=NodeRole.FOLLOWER, **common)
        hosts = {each.host for each in self.pods}
        absent = [number for host, number in self.machine.ready_counts_by_host(SCRATCH).items() if host not in hosts]
        facts = HandlerFacts(
            name=SCRATCH,
            kind="worker",
            waiting_for_worker=sum(absent),
            worker_count=len(hosts),
            absent_host_count=len(absent),
        )
        absent_workers = ((SCRATCH, sum(absent)),) if absent else ()
        return a_node(handlers=(facts,), absent_workers=absent_workers, discarding_handlers=(SCRATCH,), **common)

    def _clean(self):
        log = self.log
        places = [("file", ""), *((SCRATCH, each.host) for each in self.pods)]
        for name in [
            each.name for place in places for each in self.machine.claimable_by_namespace(*place).get("default", ())
        ]:
            assert name not in {each.job.resource for each in self.pods if each.job}, "I1: it is in use"
            if log.at_ms < self.written_until_ms.get(name, 0):
                log.one(log.postponing(name, "still written", again_in_ms=MINUTE_MS))
                continue
            log.one(log.reporting(log.claim(name).token, self.result, name))
            self.deleted_ms[name] = log.at_ms

    def _give_up_absent_hosts(self):
        hosts = {"", *(each.host for each in self.pods)}
        for each in [each for each in state_of(self.machine).resources.values() if each.cleanup.host not in hosts]:
            noting = NoteAbsentHost(SCRATCH, each.cleanup.host, is_absent=True)
            discarding = DiscardAbsent("default", each.name, each.generation, ABSENT_MS_MAX, "no worker")
            self.discarded += isinstance(self.log.many(noting, discarding)[1], ResourceChanged)

    def _read_status(self):
        leader = self._status(self.leader)
        at_ms = self.log.at_ms
        found = notices.held_back_notices(
            self.machine, at_ms, {}, (), leader.absent_workers, discarding=leader.discarding_handlers
        )
        for each in (*found, *notices.list_overdue_cleanups(self.machine, at_ms, leader)):
            kind = getattr(each, "kind", "overdue")
            if each.severity == "info":
                self.information.add(kind)
            else:
                self.complaints.setdefault(kind, (self.scrapes.minute, each))

    # -- time -----------------------------------------------------------------------------------------------------

    def run(self, minutes, *, is_eventful=True):
        """Let time pass. `status` is read after each heartbeat in eventful minutes, and otherwise once a minute."""
        for _ in range(minutes):
            for pod in self.pods:
                if self.has_work and pod.native_until_ms <= self.log.at_ms:
                    self._work(pod)
            for _ in range(MINUTE_MS // BEAT_MS):
                self._beat()
                if is_eventful:
                    self._read_status()
            self._read_status()
            self._clean()
            if self.scrapes.minute % 30 == 0:
                self._give_up_absent_hosts()
            self.scrapes.add(self.nodes)
            self.log.payloads.clear()

    def run_until(self, hour):
        self.run(3)
        self.run((hour * 60 - self.scrapes.minute) % (24 * 60), is_eventful=False)

    def _beat(self):
        log = self.log
        log.at_ms += BEAT_MS
        beating = [each.session for each in self.pods if each.native_until_ms <= log.at_ms]
        streaming = [each.session for each in self.pods if each.native_until_ms > log.at_ms]
        streaming += [session for session, ends_ms in self.stream_ends_ms.items() if log.at_ms < ends_ms]
        log.many(*(each for each in (log.heartbeat(*beating), log.streaming(*streaming)) if each.session_ids))
