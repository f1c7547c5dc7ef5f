"""Without a fence, name and target stay blocked while an attempt may still arrive (I1, I5)."""

import pytest
from msgspec.structs import replace

from garbagetruck.cluster.api.translate import summarize_resource_status
from garbagetruck.cluster.gateway import ReadView
from garbagetruck.cluster.machine.records import EMBARGO_MS_MAX, CleanupSettings, NamespaceLimits, ReportResult
from garbagetruck.cluster.machine.records.codec import FormatTooNew, Unreadable
from garbagetruck.cluster.machine.records.operations import BoundStories, ClaimCleanup
from garbagetruck.cluster.machine.records.outcomes import (
    CleanupClaimed,
    CleanupReported,
    LeaseGranted,
    Reason,
    Refused,
    ResourceChanged,
)
from garbagetruck.cluster.machine.snapshots import capturing, chunk_format, loading
from garbagetruck.cluster.machine.targets.embargoes import CONTAINS_EMBARGO_RETRY_MS
from tests.support import integrity
from tests.support.integrity import state_of
from tests.support.machine_driver import MachineDriver, accepted, file, refused, unfenced

CLAIM_MS = 5_000
EMBARGO_MS = 60_000
SETTINGS = CleanupSettings(grace_ms_min=0, attempts_max=2, retry_delay_ms_min=1_000, retry_delay_ms_max=8_000)


@pytest.fixture
def log() -> MachineDriver:
    return MachineDriver().begin(cleanup=SETTINGS)


def claiming(log: MachineDriver, name: str = "r", embargo_ms: int = EMBARGO_MS) -> ClaimCleanup:
    return unfenced(log.claiming(name, CLAIM_MS), embargo_ms)


def claim(log: MachineDriver, name: str = "r", embargo_ms: int = EMBARGO_MS) -> CleanupClaimed:
    return accepted(log.one(claiming(log, name, embargo_ms)), CleanupClaimed)


def orphan(log: MachineDriver, name: str = "r", target: str = "a/b") -> None:
    log.release(log.lease(name, cleanup=file(target)).id)


def cleaned(log: MachineDriver, name: str = "r", target: str = "a/b") -> int:
    """The claim's deadline."""
    orphan(log, name, target)
    made = claim(log, name)
    accepted(log.one(log.reporting(made.token, name=name)), CleanupReported)
    return made.deadline_ms


def refusal_of(log: MachineDriver, name: str, target: str = "") -> Refused:
    asked = log.acquiring(name, cleanup=file(target) if target else None)
    return refused(log.one(asked), Reason.RESOURCE_BEING_CLEANED)


def test_i1_i5_name_is_blocked_until_embargo_ends(log: MachineDriver) -> None:
    free_ms = cleaned(log) + EMBARGO_MS + 1
    why = refusal_of(log, "r", "a/b")
    assert (why.field, why.retry_after_ms) == ("resource", free_ms - log.at_ms)
    assert dict(why.metadata) == {"until_ms": str(free_ms)}
    refusal_of(log, "r")  # nor without a cleanup: what is made there would be deleted all the same
    log.advance(why.retry_after_ms - 1)
    assert refusal_of(log, "r").retry_after_ms == 1
    log.advance(1)
    accepted(log.one(log.acquiring("r", cleanup=file("a/b"))), LeaseGranted)
    integrity.check(log.machine)


@pytest.mark.parametrize(("target", "left"), [("a/b", "all"), ("a/b/c", "all"), ("a", "some")])
def test_i1_embargo_blocks_target_under_other_name(log: MachineDriver, target: str, left: str) -> None:
    free_ms = cleaned(log) + EMBARGO_MS + 1
    why = refusal_of(log, "other", target)
    told = free_ms - log.at_ms if left == "all" else CONTAINS_EMBARGO_RETRY_MS
    assert (why.field, why.retry_after_ms) == ("cleanup", told)
    log.lease("third")
    assert refusal_of(log, "third", target).field == "cleanup", "nor by giving a cleanup to what had none"
    log.advance(free_ms - log.at_ms)
    log.lease("other", cleanup=file(target))
    integrity.check(log.machine)


def test_story_explains_embargo_after_records_expire(log: MachineDriver) -> None:
    log.one(BoundStories(log.at_ms, "", "ann", 60_000))
    orphan(log)
    made = claim(log, embargo_ms=3_600_000)
    log.one(log.reporting(made.token))
    log.bounds(replace(log.machine.bounds, events_max=1))
    log.outlast(60_000)
    log.lease("other")
    refusal_of(log, "r")
    told = log.machine.build_story("default", "r", log.at_ms)
    assert told is not None
    assert (told.record, told.events, told.embargo_until_ms) == (None, (), made.deadline_ms + 3_600_001)
    assert "the name is blocked for" in summarize_resource_status(told, ReadView(log.machine, log.at_ms, 0, 0))


def test_sibling_target_is_not_embargoed(log: MachineDriver) -> None:
    cleaned(log)
    log.lease("other", cleanup=file("a/bc"))


def test_i1_embargo_survives_discard_and_forget(log: MachineDriver) -> None:
    orphan(log)
    accepted(log.one(log.reporting(claim(log).token, ReportResult.FAILED_FOR_GOOD)), CleanupReported)
    accepted(log.one(log.discarding("r")), ResourceChanged)
    refusal_of(log, "r")
    orphan(log, "s", "s")
    accepted(log.one(log.reporting(claim(log, "s").token, ReportResult.FAILED, "s")), CleanupReported)
    accepted(log.one(log.forgetting("s")), ResourceChanged)
    refusal_of(log, "s")


def test_longest_embargo_of_all_attempts_counts(log: MachineDriver) -> None:
    orphan(log)
    first = claim(log)
    accepted(log.one(log.reporting(first.token, ReportResult.FAILED)), CleanupReported)
    log.advance(log.resource().due_ms - log.at_ms)
    second = claim(log, embargo_ms=1)
    accepted(log.one(log.reporting(second.token, ReportResult.FAILED)), CleanupReported)
    assert state_of(log.machine).embargoes["default", "r"].until_ms == first.deadline_ms + EMBARGO_MS + 1
    log.outlast(CLAIM_MS + EMBARGO_MS)
    accepted(log.one(log.discarding("r")), ResourceChanged)
    log.lease("r", cleanup=file("a/b"))


def test_fenced_cleanup_leaves_no_embargo(log: MachineDriver) -> None:
    orphan(log)
    log.one(log.reporting(log.claim("r").token))
    log.lease("r", cleanup=file("a/b"))


def test_embargoed_names_count_toward_quota(log: MachineDriver) -> None:
    log.one(log.setting(limits=NamespaceLimits(resources_max=2), cleanup=SETTINGS))
    free_ms = cleaned(log) + EMBARGO_MS + 1
    orphan(log, "s", "s")
    claim(log, "s")  # it still exists, and counts once
    assert dict(refused(log.one(log.acquiring("t")), Reason.QUOTA_EXCEEDED).metadata)["limit"] == "resources_max"
    log.advance(free_ms - log.at_ms)
    log.lease("t")


@pytest.mark.parametrize("embargo_ms", [0, -1, EMBARGO_MS_MAX + 1])
def test_i11_out_of_bounds_embargo_refuses_claim(log: MachineDriver, embargo_ms: int) -> None:
    orphan(log)
    digest = log.machine.digest()
    refused(log.one(claiming(log, embargo_ms=embargo_ms)), Reason.INVALID_ARGUMENT)
    assert log.machine.digest() == digest


def test_i3_embargoes_survive_a_snapshot(log: MachineDriver) -> None:
    free_ms = cleaned(log) + EMBARGO_MS + 1
    copy = integrity.restored(log.machine)
    assert copy.digest() == log.machine.digest()
    integrity.check(copy)
    log.machine = copy
    refusal_of(log, "r", "a/b")
    refusal_of(log, "other", "a/b")
    log.advance(free_ms - log.at_ms)
    log.lease("r", cleanup=file("a/b"))


def test_two_embargoes_on_one_name_are_damage(log: MachineDriver) -> None:
    """And no failure of the index, which is built before the digest is known."""
    cleaned(log)
    state = state_of(log.machine)
    chunks = list(capturing.write(state, 7, log.epoch))
    twice = chunk_format.encode_chunk(state.embargoes.number, list(state.embargoes.values()))
    with pytest.raises(Unreadable, match="two embargoes"):
        loading.read([*chunks[:-1], twice, chunks[-1]])


def test_i3_an_unfenced_claim_needs_level_5() -> None:
    log = MachineDriver().begin(level=4, cleanup=SETTINGS)
    orphan(log)
    refused(log.one(claiming(log)), Reason.FEATURE_NOT_ENABLED)
    log.announce(5)
    accepted(log.one(claiming(log)), CleanupClaimed)
    with pytest.raises(FormatTooNew):
        loading.read(capturing.write(state_of(log.machine), 7, log.epoch), 4)


def test_embargoes_end_in_bounded_sweep(log: MachineDriver) -> None:
    """A bounded number a batch: until its turn has come, the name is refused a moment longer."""
    log.bounds(replace(log.machine.bounds, expirations_per_batch_max=1))
    for name in ("r", "s", "t"):
        cleaned(log, name, name)
    log.outlast(CLAIM_MS + EMBARGO_MS)
    assert len(state_of(log.machine).embargoes) == 2
    assert refusal_of(log, "t").retry_after_ms == 1
    log.settle()
    log.lease("t", cleanup=file("t"))
