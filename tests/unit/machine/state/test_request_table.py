"""The packed request table behaves like a dictionary, even when two keys share a hash."""

import random

import msgspec
import pytest
import xxhash

from garbagetruck.cluster.machine.records import RequestKey, RequestRecord
from garbagetruck.cluster.machine.state.tables import NEVER_MS, DigestSum, RequestTable, request_table

RECORD_SALT = 9


@pytest.fixture(params=["hashes of their own", "hashes in common"], autouse=True)
def hashes(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Of a key, which is hashed without a salt; a record's counts towards the digest."""
    monkeypatch.setattr(request_table, "BLOCK_ROWS", 8)
    if request.param == "hashes in common":
        monkeypatch.setattr(
            request_table,
            "_hash_bytes",
            lambda data, salt=0: xxhash.xxh3_64_intdigest(data, salt) if salt else data[-1] % 4,
        )


@pytest.fixture
def table() -> RequestTable:
    return RequestTable(DigestSum(), RECORD_SALT)


def key_of(number: int) -> RequestKey:
    return ("default", "ann", f"request {number}")


def test_i6_table_behaves_like_dictionary(table: RequestTable, seed: int) -> None:
    rng = random.Random(seed)
    known: dict[RequestKey, RequestRecord] = {}
    for number in range(1_500):
        key, record = (
            key_of(rng.randrange(60)),
            RequestRecord(number, number, f"lease:{number}" + "x" * rng.randrange(9)),
        )
        if known and rng.random() < 0.5:
            oldest = next(iter(known))
            assert table.oldest_ms == known.pop(oldest).recorded_ms
            table.evict(NEVER_MS, 1)
        elif key in known:
            with pytest.raises(ValueError, match="twice"):
                table.put(key, record)
        else:
            table.put(key, record)
            known[key] = record
        wanted = key_of(rng.randrange(60))
        assert table.get(wanted) == known.get(wanted)
        assert (wanted in table) == (wanted in known)
        assert list(table.items()) == list(known.items()), "the oldest first"
        assert len(table) == len(known)
    assert table.last() > 100


def test_view_ignores_later_changes(table: RequestTable) -> None:
    for number in range(30):
        table.put(key_of(number), RequestRecord(number, number, "lease:x"))
    for _ in range(5):
        table.evict(NEVER_MS, 1)
    then, view = list(table.items()), table.view()
    read = view.read(3)
    for number in range(30, 50):
        table.evict(NEVER_MS, 1)
        table.put(key_of(number), RequestRecord(number, number, "lease:x"))
        read += view.read(2)
    assert [msgspec.msgpack.decode(row, type=tuple[RequestKey, RequestRecord]) for row in read] == then
    assert view.read(1) == []


def test_empty_table_has_no_oldest_entry(table: RequestTable) -> None:
    assert table.oldest_ms == NEVER_MS
    table.put(key_of(1), RequestRecord(1, 1, "lease:x"))
    table.evict(NEVER_MS, 1)
    assert (table.oldest_ms, len(table), list(table.items())) == (NEVER_MS, 0, [])


def test_bulk_fill_matches_single_puts(table: RequestTable) -> None:
    rows = [(key_of(number), RequestRecord(number, number, "lease:" + "x" * (number % 9))) for number in range(60)]
    filled = RequestTable(DigestSum(), RECORD_SALT)
    for row in rows:
        table.put(*row)
    for part in (rows[:3], rows[3:4], rows[4:39], rows[39:]):
        filled.bulk_load(part)
    filled.finish_loading()
    for number in range(60, 80):
        for each in (table, filled):
            each.evict(NEVER_MS, 1)
            each.put(key_of(number), RequestRecord(number, number, "lease:x"))
        assert list(filled.items()) == list(table.items())
        assert all(filled.get(key_of(known)) == table.get(key_of(known)) for known in range(80))


@pytest.mark.parametrize("again", [0, 4, 29])
def test_a_request_that_is_loaded_twice_is_noticed(table: RequestTable, again: int) -> None:
    table.bulk_load([(key_of(number), RequestRecord(number, number, "lease:x")) for number in range(30)])
    table.bulk_load([(key_of(again), RequestRecord(1, 1, "lease:y"))])
    with pytest.raises(ValueError, match="twice"):
        table.finish_loading()
