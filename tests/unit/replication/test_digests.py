"""A diverged node (I3) is found by the others' digests, stops cleaning, and ends if it is in the minority."""

import pytest

from garbagetruck.cluster.fatal import StateDiverged
from garbagetruck.cluster.machine.digests import NOTES_MAX
from garbagetruck.cluster.machine.records.operations import NoteDigest, ReportDigest, ResumeCleanups
from garbagetruck.cluster.replication import digests
from garbagetruck.cluster.replication.digests import EVERY_ENTRIES, NOTED_AFTER_ENTRIES
from tests.unit.replication.digest_trio import Trio
from tests.unit.replication.rig import turns


async def test_followers_agree_with_leader_digest() -> None:
    trio = Trio()
    index = await trio.until_noted()
    assert index == EVERY_ENTRIES
    assert [node.watch.agreed_index for node in trio.nodes.values()] == [0, index, index]
    assert (trio.paused(), trio.held(), trio.ended(), trio.reports) == ([], [], [], [])


async def test_digest_is_logged_again_after_enough_entries() -> None:
    trio = Trio()
    await trio.until_noted()
    while len(trio.payloads) < NOTED_AFTER_ENTRIES + EVERY_ENTRIES:
        trio.commit()
    assert trio.last_note == EVERY_ENTRIES
    trio.monotonic.advance_ms(1_001)
    await trio.settle(1)
    assert trio.last_note == NOTED_AFTER_ENTRIES + EVERY_ENTRIES


async def test_i3_diverged_follower_pauses_all_then_exits() -> None:
    trio = Trio()
    await trio.until_noted()
    wrong = trio.nodes["n3"]
    wrong.go_wrong()
    trio.unreachable = True
    trio.note_by_hand()
    assert wrong.watch.holds_cleanups, "by its own sight, before anybody heard of it"
    assert trio.paused() == []
    trio.unreachable = False
    trio.let_through.clear()
    await trio.settle(2)
    assert [each.node_id for each in trio.reports] == ["n3"]
    assert "n1" in trio.held(), "the leader heard of it, and it is not in the log yet"
    assert trio.ended() == []
    trio.let_through.set()
    await trio.settle()
    assert trio.paused() == ["n1", "n2", "n3"], "the machine paused, and that of n3 applied it, too"
    assert trio.ended() == ["n3"]
    (ending,) = wrong.fatal
    assert isinstance(ending, StateDiverged)
    assert "the state of n3 after log entry 64" in str(ending)
    assert "that of the other nodes (n1, n2) has" in str(ending)
    assert "bring the node back with an empty one" in str(ending)


async def test_i3_diverged_leader_exits() -> None:
    trio = Trio()
    trio.nodes["n1"].go_wrong()
    await trio.until_noted()
    await trio.settle()
    assert trio.ended() == ["n1"]
    assert trio.paused() == ["n1", "n2", "n3"]
    assert trio.held() == ["n1", "n2", "n3"]
    assert {each.node_id for each in trio.reports} == {"n2", "n3"}


async def test_i3_no_majority_digest_pauses_until_resume() -> None:
    trio = Trio()
    trio.nodes["n2"].go_wrong(1)
    trio.nodes["n3"].go_wrong(2)
    first = await trio.until_noted()
    assert trio.ended() == []
    assert trio.paused() == trio.held() == ["n1", "n2", "n3"]
    assert await trio.until_noted() > first, "the next note may tell more: noting goes on until something is decided"
    trio.nodes["n2"].go_wrong(-1)
    trio.nodes["n3"].go_wrong(-2)
    trio.commit(ResumeCleanups(10, "", "", "op", "looked at it"))
    assert trio.paused() == trio.held() == []
    await trio.until_noted()
    assert trio.paused() == trio.held() == []


async def test_divergence_is_detected_again_after_resume() -> None:
    trio = Trio()
    for name, by in (("n2", 1), ("n3", 2)):
        trio.nodes[name].go_wrong(by)
    await trio.until_noted()
    trio.commit(ResumeCleanups(10, "", "", "op", "did not look"))
    assert trio.paused() == []
    await trio.until_noted()
    assert trio.paused() == ["n1", "n2", "n3"]


async def test_node_without_own_digest_skips_comparison() -> None:
    trio = Trio()
    wrong = trio.nodes["n3"]
    wrong.go_wrong()
    while len(trio.payloads) % EVERY_ENTRIES:
        trio.commit()
    wrong.watch.on_restored()
    await trio.until_noted()
    assert (trio.reports, trio.held(), trio.ended()) == ([], [], [])
    await trio.until_noted()
    await trio.settle()
    assert trio.ended() == ["n3"]


async def test_repaired_node_ignores_old_divergence_report() -> None:
    trio = Trio()
    trio.nodes["n3"].go_wrong()
    await trio.until_noted()
    await trio.settle()
    assert trio.ended() == ["n3"]
    trio.nodes["n3"].fatal.clear()
    trio.nodes["n3"].restart()
    await trio.settle()
    assert trio.ended() == []
    assert trio.nodes["n3"].machine.digest() == trio.nodes["n1"].machine.digest()


async def test_report_without_leader_retries_after_delay() -> None:
    trio = Trio()
    trio.nodes["n3"].go_wrong()
    trio.unreachable = True
    trio.note_by_hand()
    await turns()
    trio.unreachable = False
    trio.commit()
    await turns()
    assert trio.reports == [], "not at once"
    trio.monotonic.advance_ms(1_001)
    trio.commit()
    await turns()
    assert trio.reports[0].node_id == "n3"


@pytest.mark.parametrize("leads", ["n1", "n2"], ids=["it leads on", "another one leads by then"])
async def test_i3_received_report_is_logged_without_sender(leads: str) -> None:
    """Else the leader would hold its cleanups for ever, and nobody would know why (I4)."""
    trio = Trio()
    wrong = trio.nodes["n3"]
    wrong.go_wrong()
    trio.let_through.clear()
    trio.note_by_hand()
    await turns()
    assert trio.held() == ["n1", "n3"], "n1 has heard of it"
    await wrong.watch.stop()
    wrong.restart()
    trio.let_through.set()
    trio.nodes["n1"].leading, trio.nodes[leads].leading = False, True
    assert trio.paused() == []
    await trio.settle()
    assert [each.node_id for each in trio.reports][:2] == ["n3", "n3"], "once by itself, once by who heard it"
    assert trio.paused() == trio.held() == ["n1", "n2", "n3"]
    trio.commit(ResumeCleanups(10, "", "", "op", "looked at it"))
    assert trio.paused() == trio.held() == []


async def test_i4_leader_unblocks_when_report_is_obsolete(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The reporter is no longer a member, so its report is refused. No other node differs."""
    trio = Trio()
    monkeypatch.setattr(digests, "REPORT_WAIT_MS", 1 << 40)
    await trio.until_noted()
    trio.nodes["n1"].watch.on_forwarded_report(ReportDigest(trio.last_note, "n9", 7))
    assert trio.held() == ["n1"]
    for _ in range(NOTES_MAX):
        assert trio.held() == ["n1"]
        await trio.until_noted()
    assert trio.held() == trio.paused() == trio.ended() == []


async def test_diverged_node_stays_blocked_past_old_digests() -> None:
    trio = Trio()
    trio.nodes["n3"].go_wrong()
    trio.nodes["n3"].watch.set_report_gateway(trio.silent)
    for _ in range(NOTES_MAX + 2):
        await trio.until_noted()
        assert trio.held() == ["n3"]


@pytest.mark.parametrize(("digests_taken", "compared"), [(3, True), (4, False)])
async def test_a_node_keeps_only_its_latest_digests(monkeypatch, digests_taken, compared):
    monkeypatch.setattr("garbagetruck.cluster.replication.digests.OWN_DIGESTS_MAX", 3)
    trio = Trio()
    for _ in range(digests_taken * EVERY_ENTRIES):
        trio.commit()
    trio.commit(NoteDigest(EVERY_ENTRIES, 7))
    assert bool(trio.held()) is compared
    for node in trio.nodes.values():
        await node.watch.stop()


async def test_stopped_watch_sends_no_report() -> None:
    trio = Trio()
    trio.nodes["n3"].go_wrong()
    await trio.nodes["n3"].watch.stop()
    await trio.nodes["n3"].watch.stop()
    await trio.until_noted()
    assert [each.node_id for each in trio.reports] == []


@pytest.mark.parametrize("name", ["n1", "n2"])
async def test_bug_during_submit_is_fatal(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    trio = Trio()

    async def submit(*_: object, **__: object) -> None:
        raise AssertionError("a bug")

    trio.nodes["n2"].go_wrong()
    monkeypatch.setattr(trio.nodes[name], "submit", submit)
    if name == "n2":
        trio.note_by_hand()
    while len(trio.payloads) % EVERY_ENTRIES:
        trio.commit()
    trio.monotonic.advance_ms(31_000)
    await trio.settle()
    assert isinstance(trio.nodes[name].fatal[0], AssertionError)
