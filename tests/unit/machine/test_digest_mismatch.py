"""Digests in the log (I3): the first difference pauses cleanups, and a majority decides which node is right."""

import pytest
from msgspec.structs import replace

from garbagetruck.cluster.machine import digests
from garbagetruck.cluster.machine.records import DigestNote, Event, EventType, MemberRole
from garbagetruck.cluster.machine.records.operations import (
    ClaimCleanup,
    NoteDigest,
    PauseCleanups,
    ReportDigest,
    ResumeCleanups,
)
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, CleanupClaimed, Reason
from tests.support import integrity
from tests.support.integrity import state_of
from tests.support.machine_driver import MachineDriver, accepted, file, founder, refused

RIGHT, WRONG, OTHER = 0x1111, 0x2222, 0x3333


@pytest.fixture
def log() -> MachineDriver:
    return MachineDriver().begin(members=(founder(1), founder(2), founder(3)))


def note(log: MachineDriver, index: int, digest: int = RIGHT) -> None:
    accepted(log.one(NoteDigest(index, digest)), Acknowledged)


def report(log: MachineDriver, index: int, node_id: str, digest: int) -> None:
    accepted(log.one(ReportDigest(index, node_id, digest)), Acknowledged)


def events(log: MachineDriver, kind: EventType) -> list[Event]:
    return [each for each in log.machine.events_after(0, 1_000) if each.type is kind]


def resume(log: MachineDriver) -> None:
    accepted(log.one(ResumeCleanups(log.at_ms, "", "", "op", "looked at it")), Acknowledged)


def due(log: MachineDriver) -> ClaimCleanup:
    lease = log.lease("r", "ann", 60_000, cleanup=file("a"))
    log.release(lease.id)
    log.advance(1)
    return log.claiming("r")


def test_matching_digests_pause_nothing(log: MachineDriver) -> None:
    note(log, 32)
    digest = log.machine.digest()
    report(log, 32, "n2", RIGHT)
    assert log.machine.digest() == digest, "there is nothing to remember"
    assert not log.machine.cleanups_paused
    assert log.machine.latest_digest_mismatch() is None


def test_i3_first_mismatch_pauses_cleanups_at_once(log: MachineDriver) -> None:
    claiming = due(log)
    note(log, 32)
    outcomes = log.many(ReportDigest(32, "n3", WRONG), claiming)
    accepted(outcomes[0], Acknowledged)
    refused(outcomes[1], Reason.CLEANUPS_PAUSED)
    told = "digests differ at entry 32: n1, which led, has 0000000000001111, n3 has 0000000000002222"
    assert log.machine.cleanups_pause_reason == told
    assert [each.detail for each in events(log, EventType.DIGESTS_DIFFER)] == [told]
    assert [each.detail for each in events(log, EventType.CLEANUPS_PAUSED)] == [told]
    assert log.machine.latest_digest_mismatch() == DigestNote(32, RIGHT, "n1", (("n3", WRONG),))


def test_mismatch_after_resume_pauses_again(log: MachineDriver) -> None:
    claiming = due(log)
    note(log, 32)
    report(log, 32, "n3", WRONG)
    resume(log)
    assert log.machine.latest_digest_mismatch() is None
    refused(log.one(ReportDigest(32, "n2", WRONG)), Reason.DIGEST_NOT_NOTED)
    accepted(log.one(claiming), CleanupClaimed)
    note(log, 64)
    report(log, 64, "n3", WRONG)
    assert log.machine.cleanups_paused


def test_mismatch_keeps_earlier_pause_reason(log: MachineDriver) -> None:
    log.one(PauseCleanups(log.at_ms, "", "", "op", "a migration"))
    note(log, 32)
    report(log, 32, "n3", WRONG)
    report(log, 32, "n2", OTHER)
    assert log.machine.cleanups_pause_reason.endswith("n3 has 0000000000002222; paused before: a migration")
    assert len(events(log, EventType.DIGESTS_DIFFER)) == 2


@pytest.mark.parametrize(
    ("reports", "majority"),
    [
        ({"n3": WRONG}, None),
        ({"n3": WRONG, "n2": RIGHT}, RIGHT),
        ({"n3": WRONG, "n2": WRONG}, WRONG),
        ({"n3": WRONG, "n2": OTHER}, None),
        ({"n3": WRONG, "n9": WRONG}, None),
    ],
)
def test_voter_majority_decides_correct_digest(reports: dict[str, int], majority: int | None) -> None:
    noted = DigestNote(32, RIGHT, "n1", tuple(reports.items()))
    assert digests.majority_digest(noted, frozenset({"n1", "n2", "n3"})) == majority


def test_voters_include_leaving_but_not_learners(log: MachineDriver) -> None:
    members = state_of(log.machine).members
    members.put("n2", replace(members["n2"], role=MemberRole.LEAVING))
    members.put("n4", replace(members["n1"], id="n4", role=MemberRole.LEARNER))
    assert log.machine.voters() == {"n1", "n2", "n3"}


def test_two_differing_voters_have_no_majority() -> None:
    assert digests.majority_digest(DigestNote(32, RIGHT, "n1", (("n2", WRONG),)), frozenset({"n1", "n2"})) is None


def test_digest_notes_are_bounded(log: MachineDriver) -> None:
    for index in range(1, 3 * digests.NOTES_MAX):
        note(log, index)
    assert [each.index for each in log.machine.digest_notes()] == list(
        range(2 * digests.NOTES_MAX, 3 * digests.NOTES_MAX)
    )
    refused(log.one(ReportDigest(1, "n2", WRONG)), Reason.DIGEST_NOT_NOTED)


def test_invalid_notes_and_reports_are_refused(log: MachineDriver) -> None:
    note(log, 32)
    digest = log.machine.digest()
    for index, told in ((32, RIGHT), (31, RIGHT), (0, RIGHT), (-1, RIGHT), (1 << 63, RIGHT), (64, -1)):
        refused(log.one(NoteDigest(index, told)), Reason.INVALID_ARGUMENT)
    refused(log.one(ReportDigest(32, "n9", WRONG)), Reason.MEMBER_UNKNOWN)
    refused(log.one(ReportDigest(32, "n2", -1)), Reason.DIGEST_NOT_NOTED)
    assert log.machine.digest() == digest


def test_i3_notes_are_in_digest_and_snapshot(log: MachineDriver) -> None:
    note(log, 32)
    report(log, 32, "n3", WRONG)
    integrity.check(log.machine)
    back = integrity.restored(log.machine)
    assert back.digest() == log.machine.digest()
    assert back.latest_digest_mismatch() == log.machine.latest_digest_mismatch()
    state_of(back).digest_notes.pop(32)
    assert back.digest() != log.machine.digest()
