"""Any bytes in the log give an answer: never an exception, but for an entry of a later version."""

import contextlib
import random
from collections.abc import Iterator

import hypothesis.strategies as st
import msgspec
import pytest
from hypothesis import example, given, settings
from msgspec.structs import replace

from garbagetruck.cluster.machine.records import ReportResult, codec
from garbagetruck.cluster.machine.records.codec import FormatTooNew, Unreadable
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.machine.records.operations import Batch, EnterEpoch, Operation
from garbagetruck.cluster.machine.records.outcomes import LeaseGranted, Reason
from tests.support import integrity
from tests.support.machine_driver import MachineDriver, accepted, file, refused
from tests.support.sizes import sized
from tests.unit.machine.replicas import Replicas
from tests.unit.machine.walker import OPERATIONS, Walker

INTEGERS = (0, -1, 1 << 31, 1 << 53, (1 << 63) - 1, 1 << 63, (1 << 64) - 1, -(1 << 63))


def feed(log: MachineDriver, payload: bytes) -> None:
    """Apply; a refused entry must leave no trace, an accepted one a sound state."""
    digest = log.machine.digest()
    try:
        applied = log.machine.apply(payload)
    except FormatTooNew:
        assert log.machine.digest() == digest
        return
    if applied.refused is not None:
        assert applied.outcomes == ()
        assert applied.refused.reason in (Reason.INVALID_ARGUMENT, Reason.STALE_EPOCH)
        assert log.machine.digest() == digest
    integrity.check(log.machine)


def busy() -> MachineDriver:
    """A state with something of everything."""
    log = MachineDriver().begin()
    session = log.session("ann")
    log.lease("live", "ann", session=session.id, cleanup=file("live"))
    log.release(log.lease("r", cleanup=file("a")).id)
    log.claim("r")
    log.release(log.lease("due", cleanup=file("due")).id)
    log.one(log.holding("live"))
    log.one(log.acquiring("asked", request_id="q"))
    return log


@given(st.binary(max_size=300))
@example(b"")
@example(b"\xc1")
@example(b"\xdd\xff\xff\xff\xff")
@example(b"\x96\x01\x01\x00\xa1n\x01\xdd\xff\xff\xff\xff")
@example(b"\x91" * 10_000)
@example(b"\x81\x01" * 10_000)
@example(b"\x96\x01\x01\x00\xa3\xed\xa0\x80\x01\x90")
@example(b"\x96\xcf\xff\xff\xff\xff\xff\xff\xff\xff")
@settings(max_examples=100)
def test_arbitrary_bytes_are_answered(payload: bytes) -> None:
    feed(MachineDriver().begin(), payload)


@sized("batches", 200, 2000)
def test_damaged_batches_are_answered(batches, seed: int) -> None:
    """Real batches with bytes changed, cut, doubled or swapped, and every integer made absurd."""
    rng = random.Random(seed)
    walker = Walker(Replicas(), rng)
    walker.begin()
    for _ in range(60):
        walker.step()
    log = MachineDriver(machine=walker.replicas.leader)
    for _ in range(batches):
        operations = tuple(walker.draft(rng.choice(OPERATIONS)) for _ in range(rng.randrange(1, 3)))
        batch = Batch(LEVEL_NEWEST, walker.epoch, walker.at_ms, "n1", 1, operations)
        feed(log, damaged(rng, codec.encode_batch(batch)))


def damaged(rng: random.Random, payload: bytes) -> bytes:
    if rng.random() < 0.5:
        return msgspec.msgpack.encode(with_absurd_values(rng, msgspec.msgpack.decode(payload)))
    spoilt = bytearray(payload)
    for _ in range(rng.randrange(1, 4)):
        place = rng.randrange(len(spoilt))
        match rng.randrange(4):
            case 0:
                spoilt[place] = rng.randrange(256)
            case 1:
                del spoilt[place:]
                spoilt.append(0x90)
            case 2:
                spoilt[place:place] = spoilt[place : place + 8]
            case _:
                spoilt[place] ^= 1 << rng.randrange(8)
    return bytes(spoilt)


def with_absurd_values(rng: random.Random, value: object) -> object:
    if isinstance(value, list):
        return [with_absurd_values(rng, each) for each in value]
    if rng.random() < 0.8:
        return value
    if isinstance(value, int):
        return rng.choice(INTEGERS)
    if isinstance(value, float):
        return rng.choice((0.0, -1.0, 1e308, float("inf"), float("nan"), 5e-324))
    if isinstance(value, str):
        return rng.choice(("", "\0", "x" * 5_000, "\u202e", "\U0001f980", "file:", "file:/", "/", "\ud7ff"))
    return value


@given(data=st.data(), name=st.sampled_from(sorted(set(OPERATIONS))))
@settings(max_examples=80)
def test_every_number_of_every_operation_may_be_absurd(data: st.DataObject, name: str) -> None:
    walker = Walker(Replicas(), random.Random(7))
    walker.begin()
    walker.draft("acquire")
    plain = as_written(walker.draft(name))
    numbers = list(places_of_numbers(plain))[1:]
    if numbers:
        *way, last = data.draw(st.sampled_from(numbers))
        inner = plain
        for place in way:
            inner = inner[place]
        inner[last] = data.draw(st.sampled_from(INTEGERS))
    log = MachineDriver(machine=walker.replicas.leader)
    following = [as_written(walker.draft(each)) for each in ("acquire", "open_session", "claim")]
    for at_ms in (1_000, data.draw(st.sampled_from(INTEGERS)), 1_000):
        feed(log, msgspec.msgpack.encode([LEVEL_NEWEST, 1, at_ms, "n1", 1, [plain, *following]]))


def as_written(operation: Operation) -> list:
    return msgspec.msgpack.decode(codec.encode_operations([operation]))[0]


def places_of_numbers(value: object, way: tuple[int, ...] = ()) -> Iterator[tuple[int, ...]]:
    if isinstance(value, list | tuple):
        for place, each in enumerate(value):
            yield from places_of_numbers(each, (*way, place))
    elif isinstance(value, int) and not isinstance(value, bool):
        yield way


def test_newer_format_raises_format_too_new() -> None:
    log = busy()
    good = msgspec.msgpack.decode(codec.encode_batch(Batch(LEVEL_NEWEST, 1, 1_000, "n1", 1, (EnterEpoch("n1"),))))
    digest = log.machine.digest()
    for later in ([LEVEL_NEWEST + 1, *good[1:]], [LEVEL_NEWEST + 1, "another", "shape"], [LEVEL_NEWEST + 1]):
        with pytest.raises(FormatTooNew):
            log.machine.apply(msgspec.msgpack.encode(later))
    assert log.machine.digest() == digest


@pytest.mark.parametrize("number", [0, -1])
def test_invalid_format_number_is_refused(number: int) -> None:
    log = busy()
    applied = log.machine.apply(codec.encode_batch(Batch(number, 1, 1_000, "n1", 1, (log.acquiring(),))))
    assert applied.refused is not None


@pytest.mark.parametrize("where", ["batch", "operation"])
def test_unknown_field_refuses_batch(where: str) -> None:
    """A later version appends fields, and may write them once all nodes know them: to drop one would be divergence."""
    log = busy()
    plain = msgspec.msgpack.decode(codec.encode_batch(Batch(LEVEL_NEWEST, 1, 1_000, "n1", 1, (log.acquiring("new"),))))
    if where == "batch":
        plain.append("more")
    else:
        plain[5][0].append("more")
    applied = log.machine.apply(msgspec.msgpack.encode(plain))
    assert applied.refused is not None
    assert log.machine.resource("default", "new") is None


def test_unknown_operation_refuses_whole_batch() -> None:
    log = busy()
    good = as_written(log.acquiring("new"))
    applied = log.machine.apply(msgspec.msgpack.encode([LEVEL_NEWEST, 1, 1_000, "n1", 1, [good, [99, "x"]]]))
    assert applied.refused is not None
    assert log.machine.resource("default", "new") is None


def test_malformed_claims_and_reports_do_not_raise() -> None:
    """The leader's own operations are checked by `apply` alone."""
    log = busy()
    claiming, token = log.claiming("due"), 1
    odd: list[Operation] = []
    for number in INTEGERS:
        odd += [replace(claiming, **{field: number}) for field in ("generation", "revision", "duration_ms")]
        odd.append(log.reporting(number, ReportResult.FAILED))
    for text in ("", "\0", "x" * 100_000, "\U0001f980"):
        odd += [replace(claiming, **{field: text}) for field in ("namespace", "resource", "executor", "identity")]
        odd.append(log.reporting(token, ReportResult.FAILED, name=text, error=text))
    for operation in odd:
        log.write(operation)
        integrity.check(log.machine)


def test_unusual_names_are_accepted() -> None:
    log = MachineDriver().begin()
    namespace = log.namespace
    for name in (
        " ",
        "/",
        "a/b",
        "..",
        "\u202e",
        "\U0001f980",
        "Ａ",
        "é",
        "e\u0301",
        "\ue000",
        "\uffff",
        "%s{}",
        "'\"",
    ):
        # A namespace's own name becomes part of other things, and may not be.
        refusal = refused(log.one(log.setting(name)), Reason.INVALID_ARGUMENT)
        assert refusal.field == "namespace"
        log.namespace = namespace
        accepted(log.one(log.acquiring(name, name, request_id=name, labels=((name, name),))), LeaseGranted)
        integrity.check(log.machine)
    assert integrity.restored(log.machine).digest() == log.machine.digest()


def test_operations_and_outcomes_round_trip() -> None:
    log = busy()
    operations = (log.acquiring("x", cleanup=file("x")), log.renewing("a"), log.pausing())
    assert codec.decode_operations(codec.encode_operations(operations)) == operations
    outcomes = log.many(*operations)
    assert codec.decode_outcomes(codec.encode_outcomes(outcomes)) == outcomes


@given(st.binary(max_size=200))
@settings(max_examples=80)
def test_peer_bytes_decode_or_raise_unreadable(payload: bytes) -> None:
    for decode in (codec.decode_operations, codec.decode_outcomes):
        with contextlib.suppress(Unreadable):
            decode(payload)


def test_peer_cannot_submit_leader_operations() -> None:
    log = busy()
    with pytest.raises(Unreadable):
        codec.decode_operations(codec.encode_operations([log.claiming("due")]))
    with pytest.raises(Unreadable):
        codec.decode_operations(codec.encode_operations([EnterEpoch("n2")]))
