"""Writes random histories. Their operations mostly name what exists, and sometimes what does not."""

import random

from msgspec.structs import replace

from garbagetruck.cluster.machine.records import (
    BYTES_MAX,
    Bounds,
    BrakeSettings,
    CleanupSettings,
    CleanupSpec,
    Conflict,
    FleetSettings,
    HandlerStores,
    NamespaceLimits,
    ReportResult,
    Resource,
    ResourceState,
    RootConflict,
    RowBatchReport,
    StoreRecord,
)
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.machine.records.operations import (
    AcquireLease,
    AddMember,
    AdoptLevel,
    ApproveSurvey,
    BoundStories,
    Caller,
    CancelErasure,
    ClaimCleanup,
    CloseBreaker,
    CloseSession,
    CreateCluster,
    DeleteNamespace,
    DiscardAbsent,
    EndPlace,
    EndPostponement,
    EnterEpoch,
    EraseResource,
    ForgetResource,
    KeepChronicles,
    KeepCleanup,
    KeepTarget,
    NameIncarnation,
    NoteAbsentHost,
    NoteCopy,
    NoteDigest,
    NoteRefusal,
    NoteReturn,
    NoteReusedRoot,
    NoteRival,
    NoteRootConflict,
    NoteStreamClosed,
    NoteSurvey,
    NoteTables,
    OpenBreaker,
    OpenSession,
    Operation,
    OperatorVerdict,
    OrphanDropped,
    OverruleRival,
    PauseCleanups,
    PlaceHold,
    PostponeCleanup,
    RecordPlace,
    RecordStores,
    RegisterMember,
    ReleaseHolder,
    ReleaseLeases,
    RemoveHold,
    RemoveMember,
    RenamePlace,
    RenewLeases,
    RenewSessions,
    ReportCleanup,
    ReportDigest,
    ResumeCleanups,
    SetBounds,
    SetFleetBrake,
    SetLimits,
    SetNamespace,
    SetSurveyKey,
    SettleCleanup,
    SettleMember,
    TrustTables,
    WithCaller,
    WithdrawOrphan,
)
from tests.support.integrity import state_of
from tests.support.machine_driver import announcements, founder, leader_defaults, member, unfenced
from tests.unit.machine.replicas import Replicas

# The bounds are so small that histories meet them all the time.
BOUNDS = Bounds(
    expirations_per_batch_max=2,
    request_age_ms_max=10_000,
    requests_max=6,
    events_max=500,
    leases_per_resource_max=3,
    holds_per_resource_max=2,
    namespaces_max=3,
    members_max=4,
    claim_ms_max=5_000,
)
LIMITS = NamespaceLimits(leases_max=16, leases_per_holder_max=8, sessions_max=4, resources_max=8)
CLEANUP = CleanupSettings(grace_ms_min=500, attempts_max=2, retry_delay_ms_min=400, retry_delay_ms_max=1_000)
BRAKE = BrakeSettings(holders_min=2, share=0.5, window_ms=3_000)
NO_BRAKE = BrakeSettings(enabled=False)
TARGETS = ("a", "b", "ab", "a/x", "a/x/y", "c/d", "c", "e", "f", "g")
RIVALS = ("staging", "testing")
PLACES = ("file:/a", "file:/a/x", "file:/c")
SPACES = ("default", "default", "default", "team")
HOLDERS = ("ann", "bob", "cid", "dot")
TTLS_MS = (100, 500, 1_500, 4_000, 12_000, 40_000)
LONG_TTL_MS = 3_600_001
MEMBERS = ("n1", "n2", "n3")
STEPS_MS = (0, 1, 50, 99, 100, 250, 499, 500, 501, 1_000, 1_500, 4_000)
STORIES_MS = 60_000


WEIGHTS = {
    "acquire": 14,
    "open_session": 4,
    "renew": 10,
    "renew_sessions": 4,
    "note_stream_closed": 2,
    "release": 5,
    "release_holder": 1,
    "close_session": 1,
    "claim": 12,
    "report": 16,
    "postpone": 5,
    "keep_cleanup": 6,
    "keep_target": 3,
    "note_copy": 1,
    "hold": 2,
    "note_refusal": 2,
    "delete_namespace": 1,
    "set_limits": 1,
    "unhold": 4,
    "retry": 2,
    "discard": 2,
    "forget": 1,
    "settle": 5,
    "pause": 1,
    "resume": 6,
    "set_namespace": 2,
    "set_bounds": 1,
    "add_member": 2,
    "remove_member": 2,
    "register_member": 2,
    "settle_member": 4,
    "note_digest": 1,
    "report_digest": 2,
    "name_incarnation": 1,
    "keep_chronicles": 1,
    "adopt_level": 1,
    "claim_unfenced": 8,
    "bound_stories": 1,
    "open_breaker": 1,
    "close_breaker": 1,
    "record_stores": 1,
    "note_root_conflict": 1,
    "note_reused_root": 1,
    "note_absent_host": 1,
    "discard_absent": 1,
    "set_fleet_brake": 1,
    "record_place": 3,
    "note_tables": 1,
    "trust_tables": 1,
    "rename_place": 1,
    "end_place": 2,
    "orphan_dropped": 3,
    "set_survey_key": 1,
    "note_survey": 1,
    "note_rival": 1,
    "overrule_rival": 1,
    "approve_survey": 1,
    "withdraw_orphan": 1,
    "end_postponement": 1,
    "note_return": 1,
    "read": 4,
    "erase": 2,
    "cancel_erasure": 2,
}
OPERATIONS = tuple(name for name, weight in WEIGHTS.items() for _ in range(weight))
"""Names of a walker's drafts, as often as they should be chosen."""

BATCH_REPORTS = (
    None,
    RowBatchReport((0, 0)),
    RowBatchReport((0, 0), is_at_limit=True),
    RowBatchReport((2, 0), 2, 600),
    RowBatchReport((1, 0), is_exact=False),
)
OLD_RESULTS = (ReportResult.DONE, ReportResult.FAILED, ReportResult.FAILED_FOR_GOOD, ReportResult.NOT_ATTEMPTED)
"""Those that a `ReportCleanup` may have."""


class Walker:
    def __init__(self, replicas: Replicas, rng: random.Random) -> None:
        self.replicas = replicas
        self.rng = rng
        self.at_ms = 1_000
        self.epoch = 1
        self.drawn = 0
        self.level = LEVEL_NEWEST
        self.operations = OPERATIONS

    def begin(self, level: int = LEVEL_NEWEST) -> None:
        """Found a cluster whose members read no more than `level`, until `upgrade`."""
        self.level = level
        braking = self.rng.choice((BRAKE, NO_BRAKE))
        self.write(
            EnterEpoch("n1"),
            CreateCluster("cluster-1", 3, tuple(replace(founder(n), feature_level=level) for n in (1, 2, 3))),
            *leader_defaults(level, self.at_ms),
            SetBounds(replace(BOUNDS, expirations_per_batch_max=self.rng.choice((1, 2, 100)))),
            *(SetNamespace(self.at_ms, name, "", "op", LIMITS, CLEANUP, braking) for name in ("default", "team")),
        )

    def upgrade(self) -> None:
        """Raise every member to the newest level. Random operations may use it before the leader adopts it."""
        self.level = LEVEL_NEWEST
        self.write(*announcements(self.replicas.leader, self.level))
        for _ in range(self.rng.choice((0, 5))):
            self.step()
        self.write(*announcements(self.replicas.leader, self.level), *leader_defaults(self.level, self.at_ms))

    def step(self) -> None:
        """One batch of up to four operations; now and then a new leader, or a machine restored from a snapshot."""
        count = self.rng.choice((0, 0, 1, 1, 2, 4))
        operations = [self.draft(self.rng.choice(self.operations)) for _ in range(count)]
        if self.rng.random() < 0.03:
            self.epoch += 1
            operations.insert(0, EnterEpoch(f"n{self.epoch}"))
        if self.rng.random() < 0.05:
            self.replicas.add_late_machine()
        if self.rng.random() < 0.35:
            self.at_ms += self.rng.choice(STEPS_MS) if self.rng.random() < 0.98 else STORIES_MS
        self.write(*operations)

    def draft(self, name: str) -> Operation:
        made: Operation = getattr(self, name)()
        if isinstance(made, WithCaller) and self.rng.random() < 0.1:
            return replace(made, caller=Caller("op", expires_unix_ms=self.at_ms + 4_000))
        return made

    def write(self, *operations: Operation) -> None:
        self.replicas.unix_ms = self.rng.choice((0, self.at_ms + 500, self.at_ms + 500, self.at_ms + 9_000))
        assert self.replicas.write(self.epoch, self.at_ms, *operations).refused is None

    # -- what to name -----------------------------------------------------------------------------------------

    def draw(self, kind: str) -> str:
        self.drawn += 1
        return f"{kind}-{self.drawn}"

    def request_id(self) -> str:
        return self.rng.choice(("", "", "", "q1", "q2"))

    def sample_leases(self) -> tuple[str, tuple[str, ...]]:
        """Up to three of one namespace, as a rule."""
        state = state_of(self.replicas.leader)
        namespace = self.rng.choice(SPACES)
        living = [each.id for each in state.leases.values() if each.namespace == namespace]
        ended = [each.id for each in state.ended_leases.values() if each.namespace == namespace]
        strangers = ["lease-never", *list(state.leases)[:3]]
        pools = [pool for pool in (living, living, living, ended[-5:]) if pool] or [strangers]
        ids = (self.rng.choice(self.rng.choice(pools)) for _ in range(self.rng.choice((1, 1, 3))))
        return namespace, tuple(self.rng.choice(strangers) if self.rng.random() < 0.05 else each for each in ids)

    def some_session(self) -> tuple[str, str, str]:
        """Its id, namespace and holder; mostly a living one."""
        state = state_of(self.replicas.leader)
        over = [*state.draining.values(), *state.ended_sessions.values()]
        if state.sessions and self.rng.random() < 0.8:
            session = self.rng.choice(list(state.sessions.values()))
            return session.id, session.namespace, session.holder
        if over and self.rng.random() < 0.8:
            ended = self.rng.choice(over[-5:] + over[:2])
            return ended.id, ended.namespace, ended.holder
        return "session-never", self.rng.choice(SPACES), self.rng.choice(HOLDERS)

    def some_resource(self, *wanted: ResourceState) -> tuple[str, str, Resource | None]:
        """Mostly one in a wanted state."""
        resources = state_of(self.replicas.leader).resources
        fitting = [key for key, each in resources.items() if each.state in wanted]
        if fitting and self.rng.random() < 0.9:
            key = self.rng.choice(fitting)
            return *key, resources[key]
        namespace, name = self.rng.choice(SPACES), f"r{self.rng.randrange(8)}"
        return namespace, name, resources.get((namespace, name))

    # -- operations -------------------------------------------------------------------------------------------

    def acquire(self) -> Operation:
        namespace, name, seen = self.some_resource(*self.rng.choices(tuple(ResourceState), k=2))
        holder, ttl_ms, session_id = self.rng.choice(HOLDERS), self.rng.choice(TTLS_MS), ""
        if self.rng.random() < 0.4:
            session_id, *ours = self.some_session()
            ttl_ms = 0
            if self.rng.random() < 0.95:
                namespace, holder = ours[0], self.rng.choice((ours[1], ours[1], ""))
        cleanup = None
        if self.rng.random() < 0.8:
            target = TARGETS[sum(name.encode()) % 8] if self.rng.random() < 0.8 else self.rng.choice(TARGETS)
            cleanup = CleanupSpec("file", (("path", target),), f"file:/{target}")
        state = state_of(self.replicas.leader)
        embargoes = [each for key, each in state.embargoes.items() if key not in state.resources]
        if embargoes and self.rng.random() < 0.5:
            embargo = self.rng.choice(embargoes)
            if self.rng.random() < 0.5:
                namespace, name = embargo.namespace, embargo.name
            else:
                cleanup = CleanupSpec("file", (), embargo.target + self.rng.choice(("", "/x")))
        entered_ms = self.at_ms - self.rng.choice((*[0] * 18, 9_999, 10_001))
        lease_id, grace_ms = self.draw("lease"), self.rng.choice((0, 0, 2_000))
        if cleanup is None and self.rng.random() < 0.3:
            reads = f"file:/{self.rng.choice(TARGETS)}"
            return AcquireLease(entered_ms, namespace, "", lease_id, name, holder, ttl_ms, session_id, reads=reads)
        asked = AcquireLease(
            entered_ms, namespace, self.request_id(), lease_id, name, holder, ttl_ms, session_id, cleanup, grace_ms
        )
        later = tuple(CleanupSpec(each, (), f"{each}:/{name}") for each in ("sql", "s3")[: self.rng.randrange(3)])
        if self.rng.random() < 0.15:
            return replace(asked, unkeep=True, later=later, unkeep_all=len(later) == 1)
        if self.rng.random() < 0.1:
            ticket_id = self.rng.choice(seen.leases) if seen is not None and getattr(seen, "leases", ()) else ""
            return replace(asked, is_ticket=not ticket_id, ticket_id=ticket_id)
        if self.rng.random() < 0.1:
            return replace(asked, generation=self.rng.choice((seen.generation, 1)) if seen is not None else 1)
        asked = self.or_newer(asked, is_drawn=True)
        return self.or_newer(asked, renewed=self.rng.random() < 0.5, existing=self.rng.random() < 0.2, later=later)

    def read(self) -> Operation:
        asked = self.acquire()
        if asked.cleanup is None or not self.replicas.leader.features.references:
            return asked
        return replace(asked, only_protects=True, later=(), unkeep=False, unkeep_all=False, is_drawn=False)

    def record_place(self) -> Operation:
        return RecordPlace(self.rng.choice(PLACES), "app", self.rng.choice(("photos", "photos", "scans")), "/srv/")

    def note_tables(self) -> Operation:
        return NoteTables(self.rng.choice(PLACES), self.rng.choice(("1,2", "1,3")))

    def trust_tables(self) -> Operation:
        seen_ms = [each.rebuilt_ms for each in self.replicas.leader.recorded_places()]
        rebuilt_ms = self.rng.choice((0, 1, *seen_ms))
        return TrustTables(self.at_ms, self.request_id(), "op", self.rng.choice(PLACES), rebuilt_ms)

    def rename_place(self) -> Operation:
        return RenamePlace(self.at_ms, self.request_id(), "op", self.rng.choice(PLACES), "app", "scans")

    def end_place(self) -> Operation:
        asked = EndPlace(self.at_ms, self.request_id(), "op", self.rng.choice(PLACES))
        return self.rng.choice((asked, asked, replace(asked, handler="app", name="photos")))

    def orphan_dropped(self) -> Operation:
        name = f"r{self.rng.randrange(8)}"
        target = self.rng.choice(("a/x", "a/x/y", "c/d", "e"))
        return OrphanDropped(self.rng.choice(SPACES), name, CleanupSpec("file", (("path", target),), f"file:/{target}"))

    def set_survey_key(self) -> Operation:
        return SetSurveyKey(self.rng.choice(("aa", "bb")))

    def note_survey(self) -> Operation:
        target = self.rng.choice(PLACES)
        previous = self.rng.choice(("", self.replicas.leader.surveys_of(target).serial))
        return NoteSurvey(target, "file", previous, self.draw("serial"), self.rng.randrange(3), "{}")

    def note_rival(self) -> Operation:
        return NoteRival(self.rng.choice(PLACES), self.rng.choice(RIVALS))

    def overrule_rival(self) -> Operation:
        return OverruleRival(self.at_ms, self.request_id(), "op", self.rng.choice(PLACES), self.rng.choice(RIVALS))

    def approve_survey(self) -> Operation:
        return ApproveSurvey(self.at_ms, self.request_id(), "op", self.rng.choice(PLACES), self.rng.randrange(9), 1)

    def some_life(self) -> tuple[str, str, int]:
        """The namespace, name and generation of a resource without leases, if there is one."""
        found = [each for each in state_of(self.replicas.leader).resources.values() if not each.leases]
        return self.rng.choice([(*each.key, each.generation) for each in found] or [("default", "r0", 1)])

    def withdraw_orphan(self) -> Operation:
        return WithdrawOrphan(*self.some_life(), "a row has come")

    def end_postponement(self) -> Operation:
        return EndPostponement(*self.some_life())

    def note_return(self) -> Operation:
        dropped = self.orphan_dropped()
        return NoteReturn(dropped.namespace, dropped.resource, dropped.cleanup, "a row has come")

    def finds_reference(self) -> bool:
        return self.replicas.leader.features.references and self.rng.random() < 0.4

    def note_refusal(self) -> Operation:
        (namespace, ids), holder = self.sample_leases(), self.rng.choice(("", "", "ann"))
        return NoteRefusal(self.at_ms, namespace, "op", ids, self.some_session()[: self.rng.randrange(2)], holder)

    def delete_namespace(self) -> Operation:
        return DeleteNamespace(self.at_ms, self.rng.choice(("team", "new-1", "new-2")), self.request_id(), "op")

    def set_limits(self) -> Operation:
        asked = SetLimits(self.at_ms, self.request_id(), "op", leases_per_resource_max=self.rng.choice((2, 3)))
        return self.or_newer(asked, keeps_mib_max=self.rng.choice((0, 1, 1)))

    def or_newer(self, asked, **more):
        return asked if self.rng.random() < 0.7 else replace(asked, **more)

    def renew(self) -> Operation:
        return RenewLeases(self.at_ms, *self.sample_leases(), self.rng.choice((0, 0, 100, 4_000)))

    def release(self) -> Operation:
        asked = ReleaseLeases(self.at_ms, *self.sample_leases(), self.rng.random() < 0.3)
        if asked.keep_resource and len(asked.lease_ids) == 1:
            return self.or_newer(asked, lease_stays=True)
        if len(asked.lease_ids) == 2:
            return self.or_newer(self.or_newer(asked, moved_away=True), moved_away=True, kept_as=True)
        return self.or_newer(asked, on_behalf=True)

    def note_copy(self) -> Operation:
        namespace, lease_ids = self.sample_leases()
        return NoteCopy(self.at_ms, namespace, lease_ids[0])

    def release_holder(self) -> Operation:
        return ReleaseHolder(
            self.at_ms,
            self.rng.choice(SPACES),
            self.rng.choice(HOLDERS),
            self.rng.choice((1, 2, 100)),
            on_behalf=self.rng.random() < 0.5,
        )

    def open_session(self) -> Operation:
        session_id, holder, ttl_ms = self.draw("session"), self.rng.choice(HOLDERS), self.rng.choice(TTLS_MS)
        return OpenSession(self.at_ms, self.rng.choice(SPACES), self.request_id(), session_id, holder, ttl_ms)

    def renew_sessions(self) -> Operation:
        first, namespace, _ = self.some_session()
        by_stream = self.replicas.leader.features.session_streams and self.rng.random() < 0.5
        stream_id = self.rng.choice(("", "stream")) if self.replicas.leader.features.departures else ""
        asked = RenewSessions(self.at_ms, namespace, (first, self.some_session()[0]), None, by_stream, stream_id)
        return self.or_newer(asked, on_time_ms=1_000) if stream_id else asked

    def note_stream_closed(self) -> Operation:
        if not self.replicas.leader.features.departures:
            return self.renew_sessions()
        session_id, namespace, _ = self.some_session()
        heard_ms = self.replicas.leader.last_session_renewal_ms(session_id) or 0
        return NoteStreamClosed(self.at_ms, namespace, session_id, "stream", heard_ms)

    def close_session(self) -> Operation:
        session_id, namespace, _ = self.some_session()
        actor = "op" * self.replicas.leader.features.causes
        if self.replicas.leader.features.silent_closes and self.rng.random() < 0.3:
            heard_ms = self.replicas.leader.last_session_renewal_ms(session_id) or 0
            return CloseSession(self.at_ms, namespace, session_id, True, actor, heard_ms)
        return self.or_newer(CloseSession(self.at_ms, namespace, session_id), on_behalf=True, actor=actor)

    def some_bytes(self):
        return self.rng.choice((None, 0, 7, BYTES_MAX)) if self.replicas.leader.features.sizes else None

    def claim(self) -> Operation:
        namespace, name, seen = self.some_resource(ResourceState.DUE)
        generation = seen.generation if seen is not None else 1
        revision = seen.revision if seen is not None and self.rng.random() < 0.95 else 0
        duration_ms = self.rng.choice((300, 300, 1_000, 5_000, 5_001))
        asked = ClaimCleanup(namespace, name, generation, revision, "n1", duration_ms, "inode", None, self.some_bytes())
        in_batches = self.replicas.leader.features.row_batches and revision % 3 == 0
        return replace(asked, batches=(2, 1)) if in_batches else asked

    def claim_unfenced(self) -> Operation:
        asked = self.claim()
        assert isinstance(asked, ClaimCleanup)
        return unfenced(asked, self.rng.choice((1, 5_000, 20_000, 20_000, 0)))

    def report(self) -> Operation:
        """Mostly in the form of the level in use. An old form may still be in flight after an upgrade."""
        namespace, name, seen = self.some_resource(ResourceState.CLAIMED)
        token = seen.claim.token if seen is not None and seen.claim is not None else 1
        token -= self.rng.random() < 0.05
        if self.replicas.leader.features.cleanup_outcomes == (self.rng.random() < 0.1):
            return ReportCleanup(namespace, name, token, self.rng.choice(OLD_RESULTS), "no such host", detailed=False)
        result = self.rng.choice((*ReportResult, *OLD_RESULTS))
        again_in_ms = self.rng.choice((0, 0, 300, 5_000, 2 * 86_400_000))
        flags = {each: self.rng.random() < 0.3 for each in ("of_target", "last", "untouched", "put_off")}
        until_ms = (
            self.rng.choice((0, 0, 0, 1_800_000_000_000, 1 << 53, -1)) * self.replicas.leader.features.trash_reports
        )
        flags["removed_bytes"] = self.some_bytes()
        if seen is not None and self.replicas.leader.row_batch_progress(seen):
            flags["batches"] = self.rng.choice(BATCH_REPORTS)
        if batches := flags.get("batches"):
            flags["untouched"] = batches.is_untouched  # the executor derives one from the other
            flags["put_off"] |= batches.is_untouched  # and a store that has accepted a deletion is touched
        flags["is_referenced"] = result is ReportResult.KEEP and self.finds_reference()
        return ReportCleanup(
            namespace, name, token, result, "no such host", again_in_ms, **flags, trash_until_ms=until_ms
        )

    def postpone(self) -> Operation:
        asked = self.claim()
        assert isinstance(asked, ClaimCleanup)
        again_in_ms = self.rng.choice((0, 0, 300, 5_000, 2 * 86_400_000))
        seen = (asked.namespace, asked.resource, asked.generation, asked.revision)
        postponement = self.or_newer(PostponeCleanup(*seen, "unpaid", again_in_ms), is_locked=True)
        return self.or_newer(postponement, is_timed=True, is_undo_window=again_in_ms == 0)

    def keep_cleanup(self) -> Operation:
        asked = self.claim()
        whole = self.rng.random() < 0.2
        seen = (asked.namespace, asked.resource, asked.generation, asked.revision)
        return KeepCleanup(*seen, whole, "confirmed", is_referenced=self.finds_reference())

    def keep_target(self) -> Operation:
        namespace, name, seen = self.some_resource(*ResourceState)
        target = self.rng.choice(TARGETS)
        cleanup = CleanupSpec("file", (("path", target),), f"file:/{target}")
        if seen is not None and seen.cleanup is not None and self.rng.random() < 0.6:
            return KeepTarget(self.at_ms, namespace, "ann", name, seen.cleanup, seen.generation)
        return KeepTarget(self.at_ms, namespace, "ann", f"/{target}", cleanup, 0, self.rng.random() < 0.5)

    def hold(self) -> Operation:
        namespace, name, _ = self.some_resource(*ResourceState)
        hold_id = self.rng.choice(("h1", "h2", "h3"))
        reason, duration_ms = self.rng.choice(("wait", "wait", "stop")), self.rng.choice((0, 0, 1, 700, 6_000))
        asked = PlaceHold(self.at_ms, namespace, self.request_id(), "op", name, hold_id, reason)
        return replace(asked, duration_ms=duration_ms * self.replicas.leader.features.causes)

    def unhold(self) -> Operation:
        resources = state_of(self.replicas.leader).resources
        held = [key for key, each in resources.items() if each.holds]
        namespace, name = self.rng.choice(held) if held else ("default", "r1")
        seen = resources.get((namespace, name))
        hold_id = seen.holds[0].id if seen is not None and seen.holds and self.rng.random() < 0.9 else "h1"
        return RemoveHold(self.at_ms, namespace, self.request_id(), "op", name, hold_id)

    def retry(self) -> Operation:
        namespace, name, _ = self.some_resource(ResourceState.DEAD_LETTER, ResourceState.DUE)
        return SettleCleanup(
            self.at_ms, namespace, self.request_id(), "op", name, OperatorVerdict.RETRY, "", short=True
        )

    def discard(self) -> Operation:
        namespace, name, _ = self.some_resource(ResourceState.DEAD_LETTER)
        return SettleCleanup(
            self.at_ms, namespace, self.request_id(), "op", name, OperatorVerdict.DISCARD, "gone", short=True
        )

    def forget(self) -> Operation:
        namespace, name, seen = self.some_resource(*ResourceState)
        generation = seen.generation if seen is not None and self.rng.random() < 0.5 else self.rng.choice((0, 0, 1))
        force = self.rng.random() < 0.5
        return ForgetResource(self.at_ms, namespace, self.request_id(), "op", name, generation, "moved", force)

    def settle(self) -> Operation:
        wanted = (ResourceState.CLAIMED, ResourceState.DEAD_LETTER, ResourceState.DUE, ResourceState.ORPHANED)
        namespace, name, seen = self.some_resource(self.rng.choice(wanted))
        generation, revision = (seen.generation, seen.revision) if seen is not None else (1, 1)
        seen_as = self.rng.choice(((0, 0), (generation, revision), (generation, revision), (0, revision + 1), (1, 0)))
        verdict, reason = self.rng.choice(tuple(OperatorVerdict)), self.rng.choice(("by hand", "by hand", "lost"))
        if seen is not None and seen.state is ResourceState.ORPHANED:
            verdict = self.rng.choice((verdict, OperatorVerdict.NOW))
        asked = SettleCleanup(self.at_ms, namespace, self.request_id(), "op", name, verdict, reason, *seen_as)
        target = f"file:/{self.rng.choice(TARGETS)}"
        return self.or_newer(asked, target=target) if verdict is OperatorVerdict.RETRY else asked

    def erase(self) -> Operation:
        namespace, name, seen = self.some_resource(*self.rng.choices(tuple(ResourceState), k=2))
        target = self.rng.choice(TARGETS)
        cleanups = (CleanupSpec("file", (("path", target),), f"file:/{target}"), CleanupSpec("s3", (), f"s3:/{name}"))
        flags = {each: self.rng.random() < 0.2 for each in ("is_by_path", "is_listed", "may_be_folder", "must_find")}
        asked = (self.at_ms, namespace, self.request_id(), "op", name, "asked", name)
        generation = 0 if seen is None else seen.generation
        return EraseResource(*asked, generation, cleanups[: self.rng.choice((0, 1, 1, 2))], **flags)

    def cancel_erasure(self) -> Operation:
        standing = [(each.namespace, each.name, each.id) for each in self.replicas.leader.list_erasures()]
        namespace, name, erasure_id = self.rng.choice([*standing, ("default", "r0", 1)])
        return CancelErasure(self.at_ms, namespace, self.request_id(), "op", name, "", name, erasure_id)

    def acquire_long_timer(self) -> Operation:
        """Only for the histories that ask for it, because such a lease outlasts them."""
        return replace(self.acquire(), session_id="", holder="ann", ttl_ms=LONG_TTL_MS, renewed=False)

    def keep_chronicles(self) -> Operation:
        return KeepChronicles()

    def adopt_level(self) -> Operation:
        return AdoptLevel(LEVEL_NEWEST)

    def bound_stories(self) -> Operation:
        return BoundStories(self.at_ms, self.request_id(), "op", STORIES_MS, self.rng.random() < 0.5)

    def open_breaker(self) -> Operation:
        return OpenBreaker("file", "it fails", 200, 3_000)

    def close_breaker(self) -> Operation:
        return CloseBreaker(self.at_ms, self.request_id(), "op", "file", "mended")

    def record_stores(self) -> Operation:
        store = StoreRecord("", self.rng.choice(("/srv/a", "/srv/b")), "", "")
        row = HandlerStores("file", (store,), self.rng.randint(1, 3))
        return RecordStores(self.at_ms, self.request_id(), "op", (row,))

    def note_root_conflict(self) -> Operation:
        return NoteRootConflict("a", self.rng.choice((None, *(RootConflict("a", each, 1) for each in Conflict))))

    def note_reused_root(self) -> Operation:
        return NoteReusedRoot("/a/progress", is_reused=self.rng.random() < 0.1)

    def note_absent_host(self) -> Operation:
        return NoteAbsentHost("scratch", "a", is_absent=self.rng.random() < 0.8)

    def discard_absent(self) -> Operation:
        namespace, name, seen = self.some_resource(*ResourceState)
        return DiscardAbsent(namespace, name, seen.generation if seen is not None else 1, 1_000, "no worker")

    def set_fleet_brake(self) -> Operation:
        settings = FleetSettings(enabled=self.rng.random() < 0.8, holders_min=2, share=0.3)
        return SetFleetBrake(self.at_ms, self.request_id(), "op", settings, settings.__struct_fields__)

    def pause(self) -> Operation:
        return PauseCleanups(self.at_ms, self.rng.choice(("", "default")), self.request_id(), "op", "look")

    def resume(self) -> Operation:
        namespace, lift = self.rng.choice(("", "default", "team")), self.rng.random() < 0.5
        return ResumeCleanups(self.at_ms, namespace, self.request_id(), "op", "looked", lift)

    def set_namespace(self) -> Operation:
        name = self.rng.choice(("default", "team", "new-1", "new-2"))
        cleanup = replace(CLEANUP, grace_ms_min=self.rng.choice((0, 500, 3_000)))
        braking, revision = self.rng.choice((BRAKE, BRAKE, NO_BRAKE)), self.rng.choice((0, 0, 0, 2))
        given = self.rng.choice((None, None, (), ("cleanup.grace_ms_min",), ("brake.enabled", "limits.leases_max")))
        asked = SetNamespace(self.at_ms, name, self.request_id(), "op", LIMITS, cleanup, braking, revision, given)
        asked = self.or_newer(asked, scratch_grace_ms=self.rng.choice((0, 500)))
        return self.or_newer(self.or_newer(asked, brake_wait_ms_max=5_000), silence_wait_ms=self.rng.choice((0, 3_000)))

    def set_bounds(self) -> Operation:
        budget, requests_max = self.rng.choice((1, 2, 100)), self.rng.choice((2, 6))
        return SetBounds(replace(BOUNDS, expirations_per_batch_max=budget, requests_max=requests_max))

    def add_member(self) -> Operation:
        number = self.rng.randrange(1, 7)
        wanted = member(number, disk_id=self.rng.choice(("", "", f"disk-{number}")))
        if self.rng.random() < 0.1:
            wanted = replace(wanted, raft=member(self.rng.randrange(1, 7)).raft.replace("127.0.0.1", "localhost"))
        return AddMember(self.at_ms, self.request_id(), "op", wanted)

    def remove_member(self) -> Operation:
        return RemoveMember(self.at_ms, self.request_id(), "op", f"n{self.rng.randrange(1, 7)}")

    def register_member(self) -> Operation:
        number = self.rng.randrange(1, 7)
        record = member(number, version="2", disk_id=self.rng.choice((f"disk-{number}", "other")))
        if self.rng.random() < 0.1:
            record = replace(record, http=member(self.rng.randrange(1, 7)).http)
        level = min(self.level, self.rng.choice((LEVEL_NEWEST, LEVEL_NEWEST, LEVEL_NEWEST, 4, 3, 2, 1)))
        return RegisterMember(replace(record, feature_level=level, peer=record.peer if level > 1 else ""))

    def settle_member(self) -> Operation:
        return SettleMember(f"n{self.rng.randrange(1, 7)}", self.rng.choice(("voter", "gone")))

    def name_incarnation(self) -> Operation:
        return NameIncarnation(self.rng.choice(("", "one", "two")))

    def note_digest(self) -> Operation:
        return NoteDigest(self.rng.randrange(1, 60), self.rng.choice((7, 1 << 63)))

    def report_digest(self) -> Operation:
        noted = list(state_of(self.replicas.leader).digest_notes.values())
        index, digest = (noted[-1].index, noted[-1].digest) if noted else (1, 7)
        digest = self.rng.choice((digest, digest, 8, 9))
        return ReportDigest(index - self.rng.choice((0, 0, 0, 1)), self.rng.choice((*MEMBERS, "n9")), digest)
