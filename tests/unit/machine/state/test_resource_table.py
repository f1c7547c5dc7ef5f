"""The table of resources: what is read is what was put, however its name and its row look."""

import random

import msgspec
import pytest
from msgspec.structs import replace

from garbagetruck.cluster.machine.records import (
    Cause,
    Claim,
    CleanupSpec,
    LeaseEnds,
    Record,
    Resource,
    ResourceState,
    Why,
)
from garbagetruck.cluster.machine.state.tables import DigestSum, ResourceTable, resource_rows, resource_table

RESOURCE = Resource(
    namespace="default",
    name="uploads/42",
    generation=1,
    state=ResourceState.LIVE,
    revision=1,
    cleanup=CleanupSpec("file", (("path", "uploads/42"),), "file:/srv/uploads/42"),
    grace_ms=2_000,
    labels=(),
    leases=("0123456789abcdefghjkmnpqrs",),
    holds=(),
    fencing_token=1,
    created_ms=0,
    orphaned_ms=0,
    due_ms=0,
    claims=0,
    failures=0,
    claim=None,
    last_error="",
)


@pytest.mark.parametrize("number", [1, 0xC1, 0xC1C1, 0xC1C1C1C1C1])
@pytest.mark.parametrize("name", ["a", "42", "uploads/42", "Ä" * 300, "file", "p" * 65, "\xc1" * 20])
def test_rows_round_trip(name: str, number: int) -> None:
    """Also when a number in the row contains the name's mark, or the name equals another part of the row."""
    target = f"file:/srv/{name}"
    put = replace(RESOURCE, name=name, created_ms=number, cleanup=CleanupSpec("file", (("path", name),), target))
    digest = DigestSum()
    table = ResourceTable(digest, 5)
    table.put(("default", "other"), replace(RESOURCE, name="other"))
    table.put(("default", name), replace(put, generation=2, revision=1))
    table.put(("default", name), replace(put, generation=2, revision=2))
    table.put(("default", "other"), replace(RESOURCE, name="other", revision=7))  # so that it must be read anew
    assert table["default", name] == table.get_by_generation(2) == replace(put, generation=2, revision=2)
    assert list(table.values())[1] == replace(put, generation=2, revision=2)
    table.pop(("default", name))
    table.pop(("default", "other"))
    assert digest.value == 0


def test_bulk_fill_matches_single_puts(seed: int) -> None:
    """Whatever is then written, removed and added, also once most of what came together is gone."""
    rng = random.Random(seed)
    digests = DigestSum(), DigestSum()
    put, filled = (ResourceTable(each, 5) for each in digests)
    rows = [replace(RESOURCE, name=f"r{number}", generation=2 * number) for number in range(1, 1_200)]
    for each in rows:
        put.put(("default", each.name), each)
    for part in (rows[:7], rows[7:600], rows[600:]):
        filled.bulk_load(
            [("default", each.name) for each in part],
            [each.generation for each in part],
            [msgspec.msgpack.encode(each.fields_to_write()) for each in part],
        )
    filled.finish_loading()
    present = [("default", each.name) for each in rows]
    while present:
        key = present.pop(rng.randrange(len(present)))
        for table in (put, filled):
            table.put(key, replace(table[key], revision=2))
            if len(present) % 3:
                table.pop(key)
        if len(present) % 100 == 0:
            assert list(filled.items()) == list(put.items())
            assert digests[1].value == digests[0].value


def test_name_repeated_in_cleanup_is_stored_once() -> None:
    name = "a folder/with a long name/and a file with a long one"
    row = msgspec.msgpack.encode(
        replace(RESOURCE, name=name, cleanup=CleanupSpec("file", (("path", name),), f"f:/{name}"))
    )
    packed = resource_rows._pack_row(name, row)
    assert packed.count(name.encode()) == 1
    assert len(packed) < len(row) - len(name)
    assert resource_rows._unpack_row(1, packed) == row


READS = {
    "by name": lambda table, _: table[RESOURCE.key],
    "by generation": lambda table, _: table.get_by_generation(1),
    "in a list": lambda table, _: next(table.values()),
    "in a view": lambda table, _: msgspec.msgpack.decode(table.view().read(1)[0], type=Resource),
    "in the digest": lambda _, digest: digest.value,
}


@pytest.mark.parametrize("read", READS.values(), ids=READS)
@pytest.mark.parametrize("is_claimed_still", [True, False])
def test_a_claimed_resource_is_read_as_it_was_put(read, is_claimed_still: bool) -> None:
    claimed = replace(RESOURCE, leases=(), claim=Claim(2, 1, 1, "n1", 5_000, ""))
    last = replace(claimed if is_claimed_still else RESOURCE, revision=3)
    digests = DigestSum(), DigestSum()
    changed, direct = (ResourceTable(each, 5) for each in digests)
    for each in (RESOURCE, claimed, last):
        changed.put(RESOURCE.key, each)
        assert changed.get(("default", "other")) is None  # so that it must be read anew
    direct.put(RESOURCE.key, last)
    assert read(changed, digests[0]) == read(direct, digests[1])
    changed.pop(RESOURCE.key)
    assert (digests[0].value, changed.size_bytes, changed.get(RESOURCE.key)) == (0, 0, None)


def test_a_view_does_not_see_a_later_claim() -> None:
    table = ResourceTable(DigestSum(), 5)
    table.put(RESOURCE.key, RESOURCE)
    view = table.view()
    table.put(RESOURCE.key, replace(RESOURCE, leases=(), claim=Claim(2, 1, 1, "n1", 5_000, "")))
    assert [msgspec.msgpack.decode(each, type=Resource) for each in view.read(2)] == [RESOURCE]


def test_decoded_resources_are_bounded(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whenever they are written or dropped, rows and digest equal those of a table that was just filled."""
    monkeypatch.setattr(resource_table, "DECODED_BYTES_MAX", 1_000)
    monkeypatch.setattr(resource_table, "BACKLOG_MAX", 2)
    monkeypatch.setattr(resource_table, "UNWRITTEN_MAX", 3)
    rng, digest, present = random.Random(seed), DigestSum(), {}
    table, most = ResourceTable(digest, 5), 0
    for number in range(1, 2_000):
        key = ("default", f"r{rng.randrange(20)}")
        assert table.get(key) == present.get(key)
        if key not in present:
            present[key] = replace(RESOURCE, name=key[1], generation=number)
        elif rng.random() < 0.1:
            assert table.pop(key) == present.pop(key)
            continue
        else:
            state = rng.choice([ResourceState.ORPHANED, ResourceState.DUE])
            leases, error = rng.choice([(), (), (), RESOURCE.leases]), rng.choice(["", "", "", "long" * 600])
            present[key] = replace(present[key], revision=number, state=state, leases=leases, last_error=error)
        table.put(key, present[key])
        digest.flush_if_needed()
        most = max(most, len(table._decoded))
        if rng.random() < 0.05:
            fresh = ResourceTable(expected := DigestSum(), 5)
            for each in present.values():
                fresh.put(each.key, each)
            assert (digest.value, table.size_bytes) == (expected.value, fresh.size_bytes)
            assert dict(table.items()) == present
    assert 4 < most < 15


@pytest.mark.parametrize("why", [None, Why(Cause.EXPIRED)])
@pytest.mark.parametrize("ends", [None, LeaseEnds("alice")])
@pytest.mark.parametrize("later", [{}, {"first_identity": "a"}, {"removed_bytes": 0}, {"held_until_ms": 1}])
def test_shortcut_writes_the_same_fields(why, ends, later) -> None:
    resource = replace(RESOURCE, why=why, ends=ends, **later)
    assert resource.fields_to_write() == Record.fields_to_write(resource)
