"""Feature levels: what waits for every member, who holds it back, and what an older node makes of newer bytes."""

import msgspec
import pytest
from msgspec.structs import replace

from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import CleanupSettings, MemberRecord, ReportResult, codec, features, forms
from garbagetruck.cluster.machine.records.codec import FormatTooNew
from garbagetruck.cluster.machine.records.features import Features
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST, LEVEL_OLDEST, NAMES
from garbagetruck.cluster.machine.records.operations import (
    AdoptLevel,
    Batch,
    BoundStories,
    CreateCluster,
    EnterEpoch,
    KeepChronicles,
    NameIncarnation,
    NoteDigest,
    OpenBreaker,
    RegisterMember,
    SettleMember,
)
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, MemberChanged, Reason
from garbagetruck.cluster.machine.snapshots import capturing, loading
from tests.support import integrity
from tests.support.integrity import state_of
from tests.support.machine_driver import MEMBER, MachineDriver, accepted, file, refused

NOTE = NoteDigest(4, 7)
NAME = NameIncarnation("0123abcd")
OLDEST, NEWEST = LEVEL_OLDEST, LEVEL_NEWEST


def member(name: str, level: int) -> MemberRecord:
    own = {part: f"{name}:{port}" for port, part in enumerate(("api", "http", "raft"), 1)}
    return replace(MEMBER, id=name, disk_id=f"disk of {name}", feature_level=level, **own)


def cluster(*levels: int, machine: Machine | None = None) -> MachineDriver:
    log = MachineDriver(machine=machine or Machine())
    log.at_ms = 1_000
    log.enter_epoch()
    members = tuple(member(f"n{number}", level) for number, level in enumerate(levels, 1))
    accepted(log.one(CreateCluster("c1", 1, members)), Acknowledged)
    return log


def test_every_form_and_feature_has_named_level() -> None:
    since = [each for each in vars(Features).values() if isinstance(each, features.Since)]
    assert {each.level for each in (*forms.FORMS, *since)} | {NEWEST} == set(NAMES) == set(range(OLDEST, NEWEST + 1))


@pytest.mark.parametrize(("levels", "level"), [((1, 1, 1), 1), ((2, 2, 1), 1), ((2, 0, 2), 1), ((2, 2, 2), 2)])
def test_the_cluster_has_the_lowest_level_of_its_members(levels: tuple[int, ...], level: int) -> None:
    assert cluster(*levels).machine.feature_level == level


def test_level_refusal_names_lagging_members() -> None:
    log = cluster(2, 0, 1)
    digest = log.machine.digest()
    why = refused(log.one(NOTE), Reason.FEATURE_NOT_ENABLED)
    assert why.message == (
        "membership changes, digest checkpoints and restores need feature level 2 on every member, and n2, n3 hold the cluster at "
        "feature level 1"
    )
    assert dict(why.metadata) == {"level": "1", "needed": "2", "members": "n2,n3"}
    assert log.machine.digest() == digest, "I11: a refusal changes nothing"


def test_level_change_applies_within_batch() -> None:
    log = cluster(2, 2, 1)
    raised, lowered = RegisterMember(member("n3", 2)), RegisterMember(member("n1", 1))
    outcomes = log.many(NOTE, raised, lowered, NOTE, RegisterMember(member("n1", 2)), NOTE)
    assert [isinstance(each, Acknowledged) for each in outcomes] == [False, True, True, False, True, True]


def test_used_level_never_falls() -> None:
    """A member of a lower level stops at the entry. A new member must not block its own removal."""
    log = cluster(2, 2)
    accepted(log.one(NOTE), Acknowledged)
    log.many(RegisterMember(member("n1", 1)))
    assert log.machine.feature_level == 2
    accepted(log.one(NoteDigest(8, 7)), Acknowledged)
    assert integrity.restored(log.machine).feature_level == 2


@pytest.mark.parametrize("level", [0, 1])
def test_lagging_member_can_be_removed(level: int) -> None:
    """A founder that never came, or one that died before its upgrade."""
    log = cluster(2, 2, level)
    refused(log.one(SettleMember("n3", "gone")), Reason.FEATURE_NOT_ENABLED)
    refused(log.one(log.removing("n1")), Reason.FEATURE_NOT_ENABLED)
    assert log.machine.check_feature_level((log.removing("n3"),)) is None, "the commit queue asks the same"
    accepted(log.one(log.removing("n3")), MemberChanged)
    assert log.machine.feature_level == 2, "and from then on the rest of the removal can be written, too"
    accepted(log.one(SettleMember("n3", "gone")), Acknowledged)


def test_lagging_leader_cannot_remove_itself() -> None:
    log = cluster(1, 2, machine=Machine(level=OLDEST))
    why = log.machine.check_feature_level((log.removing("n1"),))
    assert why is not None
    assert "transfer leadership to another node first" in why.message


def test_second_lagging_member_blocks_removal() -> None:
    log = cluster(2, 2, 2, 1, 0)
    why = refused(log.one(log.removing("n5")), Reason.FEATURE_NOT_ENABLED)
    assert dict(why.metadata)["members"] == "n4"


def test_higher_level_is_refused_before_founding() -> None:
    log = MachineDriver()
    log.enter_epoch()
    refused(log.one(NOTE), Reason.FEATURE_NOT_ENABLED)


# -- bytes --------------------------------------------------------------------------------------------------------


def test_batch_format_is_highest_operation_level() -> None:
    assert features.required_batch_format(()) == OLDEST
    assert features.required_batch_format((EnterEpoch("n1"),)) == OLDEST
    assert features.required_batch_format((EnterEpoch("n1"), NOTE)) == 2
    assert features.required_batch_format((NOTE, NAME)) == 3
    assert features.required_batch_format((NOTE, KeepChronicles())) == 4
    assert features.required_batch_format((NOTE, NAME, OpenBreaker("http", "it is down", 1_000, 1_000))) == 4
    assert features.required_batch_format((KeepChronicles(), BoundStories(0, "", "", 1))) == 5
    assert features.required_batch_format((KeepChronicles(), AdoptLevel(7))) == 7
    assert features.required_batch_format((AdoptLevel(0),)) == 7


def test_older_node_rejects_only_newer_batches() -> None:
    machine = Machine(level=OLDEST)
    log = cluster(2, machine=machine)
    plain = Batch(OLDEST, log.epoch, 1_000, "n1", 90, (log.acquiring(),))
    assert machine.apply(codec.encode_batch(plain)).refused is None
    digest = machine.digest()
    newer = Batch(2, log.epoch, 2_000, "n1", 91, (NOTE,))
    with pytest.raises(FormatTooNew, match="batch has format 2, but this node reads formats up to 1"):
        machine.apply(codec.encode_batch(newer))
    assert machine.digest() == digest


def test_i3_batch_with_understated_format_is_refused() -> None:
    """A node of a lower level, to which the operation is an unknown tag, could not tell it from damage."""
    payload = codec.encode_batch(Batch(OLDEST, 1, 2_000, "n1", 91, (NOTE,)))
    for level in (OLDEST, NEWEST):
        machine = cluster(2, machine=Machine(level=level)).machine
        digest = machine.digest()
        assert machine.apply(payload).refused is not None
        assert machine.digest() == digest


def test_i3_a_history_at_level_1_keeps_its_digest() -> None:
    """Written down when there was no other level: nodes of both levels compare it in `status` and in snapshots."""
    log = MachineDriver().begin(level=1)
    log.lease("r", "ann", 600_000, cleanup=file("a"))
    log.outlast(1_000)
    assert f"{log.machine.digest():016x}" == "ef8707f775310753"


def test_i3_a_history_at_level_4_keeps_its_digest() -> None:
    """Written down when that was the newest: a story with an ended lease, a failure, a cleanup and a session."""
    log = MachineDriver().begin(level=1, cleanup=CleanupSettings(grace_ms_min=1_000, attempts_max=2))
    log.announce(4)
    log.one(KeepChronicles())
    log.lease("s", "ann", session=log.session("ann").id, cleanup=file("s"))
    log.release(log.lease("r", cleanup=file("r")).id)
    log.outlast(1_000)
    log.one(log.reporting(log.claim("r").token, ReportResult.FAILED, error="full"))
    log.advance(10_000)
    log.one(log.reporting(log.claim("r").token))
    log.outlast(10_000)
    log.settle()
    log.lease("r", cleanup=file("r"))
    assert f"{log.machine.digest():016x}" == "18fa5aa7ac20112e"


def chunks_of(machine: Machine) -> list[bytes]:
    return list(capturing.write(state_of(machine), 9, 1))


def test_snapshot_format_is_highest_used_level() -> None:
    log = cluster(2, 2)
    older = chunks_of(log.machine)
    refused(log.one(NoteDigest(0, 7)), Reason.INVALID_ARGUMENT)
    assert loading.read(chunks_of(log.machine), OLDEST)[0].format == OLDEST, "what was refused left nothing to read"
    accepted(log.one(NOTE), Acknowledged)
    log.many(RegisterMember(member("n1", 1)))
    newer = chunks_of(log.machine)
    assert loading.read(older, OLDEST)[0].format == OLDEST
    assert loading.read(newer)[0].format == 2
    with pytest.raises(FormatTooNew) as caught:
        loading.read(newer, OLDEST)
    assert (caught.value.found, caught.value.level) == (2, 1)
    back = integrity.restored(log.machine)
    assert (back.digest(), back.digest_notes()) == (log.machine.digest(), log.machine.digest_notes())


def test_incarnation_id_is_in_snapshot_and_digest() -> None:
    log, other = cluster(3, 3), cluster(3, 3)
    older, digest = chunks_of(log.machine), log.machine.digest()
    assert loading.read(older, OLDEST)[0].incarnation_id == ""
    for wrong in ("", "a-b", "x" * 65):
        refused(log.one(NameIncarnation(wrong)), Reason.INVALID_ARGUMENT)
    accepted(log.one(NAME), Acknowledged)
    accepted(other.one(NameIncarnation("another")), Acknowledged)
    refused(log.one(NameIncarnation("another")), Reason.INVALID_ARGUMENT)
    assert log.machine.incarnation_id == NAME.id
    assert log.machine.digest() not in (digest, other.machine.digest()), "which one it is counts (I3)"
    back = integrity.restored(log.machine)
    assert (back.incarnation_id, back.digest()) == (NAME.id, log.machine.digest())
    with pytest.raises(FormatTooNew) as caught:
        loading.read(chunks_of(log.machine), 2)
    assert (caught.value.found, caught.value.level) == (3, 2)


def test_incarnation_id_needs_level_3() -> None:
    log = cluster(3, 2, 3)
    assert "n2 holds the cluster at feature level 2" in refused(log.one(NAME), Reason.FEATURE_NOT_ENABLED).message
    refused(MachineDriver().one(NAME), Reason.FEATURE_NOT_ENABLED)


# -- what no node can apply ---------------------------------------------------------------------------------------


def test_i3_skipped_entry_is_in_events_and_digest() -> None:
    log, other = cluster(1), cluster(1)
    digest = log.machine.digest()
    applied = log.machine.skip(12, 0xABCD)
    assert applied.refused is not None
    assert applied.outcomes == ()
    assert log.machine.digest() != digest
    event = log.machine.events_after(log.machine.event_index - 1, 1)[0]
    assert (event.type, event.detail) == (
        "entry_skipped",
        "entry 12, checksum 0000abcd, was skipped by order of an operator",
    )
    other.machine.skip(12, 0xABCE)
    assert other.machine.digest() != log.machine.digest(), "which one it was counts"
    assert integrity.restored(log.machine).digest() == log.machine.digest()
    assert msgspec.msgpack.encode(state_of(log.machine).skipped) == msgspec.msgpack.encode(((12, 0xABCD),))
