"""Deliberate bugs ("mutants") in the nodes and the simulated store, which the simulator must detect.

They break guarantees about leases, cleanups, time and the log.
"""

from types import SimpleNamespace
from typing import Any

from msgspec.structs import replace

from garbagetruck.chaos.mutants.mutant import make_cluster_catcher, mutant
from garbagetruck.chaos.mutants.patch import Patch
from garbagetruck.chaos.mutants.stale_proposals import plant_stale_proposal_bug
from garbagetruck.chaos.simulator.store import ObjectStore
from garbagetruck.cluster.backup.archiving.service import StorageService
from garbagetruck.cluster.cleanup.breaker import FailureWatch
from garbagetruck.cluster.errors import NotLeader
from garbagetruck.cluster.machine.cleaning import claims, completion
from garbagetruck.cluster.machine.holders import lockouts
from garbagetruck.cluster.machine.holders.brakes import engaging, releasing
from garbagetruck.cluster.machine.leasing import requests, views
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import CLAIMED, RequestKey
from garbagetruck.cluster.machine.records.operations import EnterEpoch
from garbagetruck.cluster.machine.records.outcomes import LeaseView
from garbagetruck.cluster.machine.resources import checks
from garbagetruck.cluster.machine.state import State, transitions
from garbagetruck.cluster.machine.state.indexes import TargetIndex, TimerKind, Timers
from garbagetruck.cluster.replication import commit_queue
from garbagetruck.cluster.replication.clock import PPM, ClusterClock
from garbagetruck.cluster.replication.commit_queue import CommitQueue
from garbagetruck.cluster.replication.leadership import Leadership, Ticker
from garbagetruck.cluster.replication.peers.mesh import PeerRuns

LEASES_PER_TOKEN = 3


@mutant(
    guard="clock: cluster time advances by at most one step each time that a majority confirms the leader",
    breaks="I7",
    catcher=make_cluster_catcher("stall_main", names="I7"),
)
def stall_counts_as_cluster_time(patch: Patch) -> None:
    """A stalled leader counts the whole stall as cluster time, although it could not accept renewals meanwhile."""

    def now_ns(self: ClusterClock, now_ns: int) -> int:
        return self._credited_ns + (now_ns - self._credited_at_ns) * self._rate_ppm // PPM

    patch.setattr(ClusterClock, "_now_ns", now_ns)


@mutant(guard="clock: the maximum drift is subtracted", breaks="I7", catcher=make_cluster_catcher(names="I7"))
def the_drift_is_not_subtracted(patch: Patch) -> None:
    """Cluster time runs at the full rate of the leader's clock, with no allowance for that clock being fast."""
    original = ClusterClock.start_at

    def start_at(self: ClusterClock, clock_ms: int) -> None:
        self._rate_ppm = PPM
        original(self, clock_ms)

    patch.setattr(ClusterClock, "start_at", start_at)


@mutant(
    guard="clock: a new leader continues from the time in the log",
    breaks="I7",
    catcher=make_cluster_catcher("kill", names="I7"),
)
def election_adds_cluster_time(patch: Patch) -> None:
    """A new leader adds two seconds to cluster time for the election."""
    original = ClusterClock.start_at
    patch.setattr(ClusterClock, "start_at", lambda self, clock_ms: original(self, clock_ms + 2_000))


@mutant(
    guard="clock: the probe passes through the commit queue, like a renewal",
    breaks="I7",
    catcher=make_cluster_catcher("slow_disks", names="I7"),
)
def clock_probe_skips_commit_queue(patch: Patch) -> None:
    """Cluster time advances even while the commit queue is too blocked to accept renewals."""

    async def skip_probe(self: CommitQueue) -> None: ...

    patch.setattr(CommitQueue, "probe", skip_probe)


@mutant(guard="timers: nothing ends before its deadline", breaks="I7", catcher=make_cluster_catcher(names="I7"))
def leases_end_before_their_deadline(patch: Patch) -> None:
    """Leases and sessions expire 40 ms too early."""
    deadline_of = State.deadline_of
    schedule_all = Timers.schedule_all

    def get_premature_expiry_ms(kind: TimerKind) -> int:
        return 40 if kind in (TimerKind.LEASE, TimerKind.SESSION) else 0

    def get_too_early_deadline(self: State, kind: TimerKind, key: Any) -> int | None:
        deadline_ms = deadline_of(self, kind, key)
        return None if deadline_ms is None else deadline_ms - get_premature_expiry_ms(kind)

    patch.setattr(State, "deadline_of", get_too_early_deadline)
    patch.setattr(
        Timers,
        "schedule_all",
        lambda self, at_ms, kind, *of: schedule_all(self, at_ms - get_premature_expiry_ms(kind), kind, *of),
    )


@mutant(
    guard="ticker: an idle leader logs the cluster time",
    breaks="I4",
    catcher=make_cluster_catcher("timer", "slow", names="I4"),
)
def idle_leader_logs_no_time(patch: Patch) -> None:
    """An idle leader does not write the cluster time to the log, so nothing expires until a client writes."""
    patch.setattr(Ticker, "schedule_next_tick", lambda self: None)


@mutant(
    guard="hazard 15: a leader serves only after its first entry is applied",
    breaks="I3",
    catcher=make_cluster_catcher("kill"),
)
def leader_serves_before_catching_up(patch: Patch) -> None:
    """A newly elected leader serves requests before it has applied the entries of earlier leaders."""

    def enter_epoch_without_waiting(self: Leadership, term: int) -> None:
        operations = (EnterEpoch(self._node_id), *self._collect_first_operations())
        sequence = self._proposer.propose(epoch=term, at_ms=self._machine.clock_ms, operations=operations)
        self._entering = (term, sequence)
        if self._machine.cluster_id:
            applied: Any = SimpleNamespace(epoch=term, refused=None)
            self._start_leading(applied)

    patch.setattr(Leadership, "_propose_enter_epoch", enter_epoch_without_waiting)


@mutant(
    guard="apply: a batch is valid only in the epoch in which it was proposed",
    breaks="I8",
    catcher=make_cluster_catcher("stall", names="I7"),
)
def deposed_leader_batch_is_applied(patch: Patch) -> None:
    """A deposed leader's last batches are applied after its successor's entries."""
    plant_stale_proposal_bug(patch)
    patch.setattr(Machine, "_has_valid_epoch", lambda self, batch: True)


@mutant(
    guard="commit queue: an unknown outcome is reported as unknown",
    breaks="I11",
    catcher=make_cluster_catcher("slow_disks", names="I11"),
)
def unknown_outcome_reported_as_failure(patch: Patch) -> None:
    """A batch that may still be applied is reported to its callers as not applied."""
    patch.setattr(commit_queue, "OutcomeUnknown", NotLeader)


@mutant(guard="request table", breaks="I6", catcher=make_cluster_catcher("timer", "kill", names="I6"))
def retried_request_applies_twice(patch: Patch) -> None:
    """A retried request is applied again."""
    original = requests.store_result

    def store_result_once(state: State, key: RequestKey, payload: int, subject: str) -> None:
        if key not in state.requests:
            original(state, key, payload, subject)

    patch.setattr(requests, "find_first_attempt", lambda *_, **__: None)
    patch.setattr(requests, "store_result", store_result_once)


@mutant(guard="fencing: one counter for all tokens", breaks="I5", catcher=make_cluster_catcher(names="I5"))
def fencing_tokens_repeat(patch: Patch) -> None:
    """Clients get the same token for three consecutive leases."""
    original = views.view_lease

    def view_lease(*arguments: Any) -> LeaseView:
        view = original(*arguments)
        return replace(view, fencing_token=view.fencing_token - view.fencing_token % LEASES_PER_TOKEN)

    patch.setattr(views, "view_lease", view_lease)


@mutant(
    guard="targets: no target may contain another",
    breaks="I1",
    catcher=make_cluster_catcher("photo", "folder", "slow", names="I1: |I15: "),
)
def targets_may_overlap(patch: Patch) -> None:
    """The cleanup of a folder deletes a file that another resource uses."""
    patch.setattr(TargetIndex, "overlap", lambda self, target: None)


@mutant(
    guard="resources: a claimed resource cannot be leased",
    breaks="I1",
    catcher=make_cluster_catcher("rerun", "renew", "slow", names="I1|EntryNotApplied"),
)
def acquire_granted_during_cleanup(patch: Patch) -> None:
    """An acquire is granted on a resource whose cleanup is running, or may still take effect."""
    patch.setattr(checks, "being_cleaned_refusal", lambda state, resource: None)


@mutant(
    guard="claims: the resource must be unchanged since the leader chose it",
    breaks="I1",
    catcher=make_cluster_catcher("rerun", "slow"),
)
def claim_ignores_resource_revision(patch: Patch) -> None:
    """A claim is granted even if the resource changed after the leader chose it."""
    patch.setattr(claims, "_check_claim", lambda *_, **__: None)
    # Also allow a claim in every state. Otherwise the transition check would stop the node before the simulator's
    # oracle could detect the bug.
    lenient = {state: {**row, "claim": CLAIMED} for state, row in transitions.TRANSITIONS.items()}
    patch.setattr(transitions, "TRANSITIONS", lenient)


@mutant(guard="brake", breaks="I1", catcher=make_cluster_catcher("fleet", names="cut off with all others"))
def the_brake_never_engages(patch: Patch) -> None:
    """A namespace's brake never engages, so if all its holders are cut off, all their resources are cleaned."""
    patch.setattr(engaging, "evaluate_namespace_brake", lambda state, namespace_name: None)


@mutant(guard="fleet brake", breaks="I1", catcher=make_cluster_catcher("fleet", names="cut off with all others"))
def the_fleet_has_no_brake(patch: Patch) -> None:
    """The cluster-wide brake never engages, so after a network cut, many small namespaces lose all their resources."""
    patch.setattr(engaging, "evaluate_fleet_brake", lambda state, alarmed: None)


@mutant(
    guard="brake: late holders get the brake's window to return",
    breaks="I1",
    catcher=make_cluster_catcher("fleet", "clock_rate", names="cut off with all others"),
)
def brake_releases_before_late_holders(patch: Patch) -> None:
    """When the first holders return and the brake is released, holders that return later lose their resources."""
    release = releasing.release
    patch.setattr(releasing, "release", lambda *given, waits=True, returning=False: release(*given, waits=waits))


@mutant(
    guard="cleanups: the steps run in order",
    breaks="I1",
    catcher=make_cluster_catcher("lists", "slow", names="out of order"),
)
def a_list_runs_out_of_order(patch: Patch) -> None:
    """After the first step of a multi-step cleanup, the remaining steps run in reverse order."""
    complete = completion.complete_current_cleanup

    def complete_step_and_reverse_rest(state: State, *given: Any, **options: Any) -> Any:
        rest = complete(state, *given, **options)
        if rest is None or rest.steps is None or rest.steps.done > 1:
            return rest
        first, *later = rest.steps.cleanups
        return transitions.advance_to_next_step(
            state, rest, replace(rest.steps, cleanups=(first, *reversed(later))), rest.outcomes, rest.trash
        )

    patch.setattr(completion, "complete_current_cleanup", complete_step_and_reverse_rest)


@mutant(
    guard="a denied renewal is a sign of life",
    breaks="I12",
    catcher=make_cluster_catcher("refuse", "renew", "scratch", names="I12"),
)
def a_denied_holder_counts_as_dead(patch: Patch) -> None:
    """A running holder's renewals are denied, and its resource is cleaned as soon as the lease expires."""
    patch.setattr(lockouts, "hold_if_locked_out", lambda state, lease: None)


@mutant(
    guard="breaker: opens",
    breaks="I4",
    catcher=make_cluster_catcher("store_outage", "clock_rate", "timer", names="I4: a store"),
)
def breaker_never_opens(patch: Patch) -> None:
    """The circuit breaker never opens, so all due cleanups keep calling a store that is down."""
    patch.setattr(FailureWatch, "get_reason_to_open", lambda self, handler: None)


@mutant(
    guard="fencing at the object store", breaks="I5", catcher=make_cluster_catcher("rerun", "renew", "pause", "kill")
)
def the_store_does_not_fence(patch: Patch) -> None:
    """The store ignores fencing tokens, and deletes an object whose token is higher than the claim's."""

    def delete_without_fencing(self: ObjectStore, key: str, token: int, asked_ns: int) -> str:
        found = [each for each in self.objects if each == key or each.startswith(f"{key}/")]
        for each in found:
            self._on_removed(each, self.objects.pop(each), token, asked_ns)
        return "removed" if found else "absent"

    patch.setattr(ObjectStore, "delete", delete_without_fencing)


@mutant(
    guard="storage: only a cluster that was restored elsewhere pauses its cleanups",
    breaks="I4",
    catcher=make_cluster_catcher("storage", names="I4"),
)
def storage_check_blocks_all_cleanups(patch: Patch) -> None:
    """A cluster that has a backup storage never runs any cleanup."""
    patch.setattr(StorageService, "holds_cleanups", True)


@mutant(
    guard="peers: a node that reconnects is not a clone",
    breaks="I4",
    catcher=make_cluster_catcher(names="CopyServed"),
)
def reconnect_is_mistaken_for_a_clone(patch: Patch) -> None:
    """Healthy nodes conclude that they are copies of other nodes, and exit."""
    seen_runs = set[str]()

    def mistake_reconnect_for_duplicate(_: PeerRuns, disk_id: str, run: str) -> bool:
        del disk_id
        known = run in seen_runs
        seen_runs.add(run)
        return bool(run) and known

    patch.setattr(PeerRuns, "detect_duplicate_process", mistake_reconnect_for_duplicate)
