"""The digest (I3) follows every change, depends on the state alone, and differs between states."""

import random

import pytest
from msgspec.structs import replace

from garbagetruck.base.kinds import LeaseKind
from garbagetruck.cluster.machine.records import Lease, Session
from garbagetruck.cluster.machine.state.tables import DeadlineTable, DigestSum
from tests.support import integrity
from tests.support.machine_driver import AT_ONCE, MachineDriver, file

Rows = dict[str, Lease]


def digest_of(rows: Rows) -> int:
    """The digest of a table that was filled with these rows, and never prolonged."""
    total = DigestSum()
    table = DeadlineTable(total, 3, Lease, lambda each: each.id)
    for key, row in rows.items():
        table.put(key, row)
    return total.value


def lease(number: int, deadline_ms: int = 5_000) -> Lease:
    return Lease(f"lease-{number}", "default", f"r{number}", "ann", number, 1_000, deadline_ms, "", 7, ())


def test_i3_prolong_matches_recomputed_digest(seed: int) -> None:
    rng = random.Random(seed)
    rows = {f"lease-{number}": lease(number) for number in range(1, 30)}
    total = DigestSum()
    table = DeadlineTable(total, 3, Lease, lambda each: each.id)
    for key, row in rows.items():
        table.put(key, row)
    for _ in range(200):
        some = rng.sample(sorted(rows), rng.randrange(1, 10))
        changed = {
            key: replace(rows[key], ttl_ms=rng.randrange(1, 5_000), deadline_ms=rng.randrange(1 << 53)) for key in some
        }
        table.prolong(changed)
        rows |= changed
        assert total.value == digest_of(rows)
        assert dict(table.items()) == rows


@pytest.mark.parametrize("field", Lease.__struct_fields__)
def test_i3_every_field_of_a_lease_counts(field: str) -> None:
    one = replace(lease(1), kind=LeaseKind.TIMER)
    value = getattr(one, field)
    other = value + (1 if isinstance(value, int) else "x" if isinstance(value, str) else (("key", "value"),))
    assert digest_of({"a": one}) != digest_of({"a": replace(one, **{field: other})})


def test_i3_swapped_deadlines_change_digest() -> None:
    straight = {"a": lease(1, 5_000), "b": lease(2, 6_000)}
    crossed = {"a": lease(1, 6_000), "b": lease(2, 5_000)}
    assert digest_of(straight) != digest_of(crossed)


def test_i3_offsetting_deadline_moves_change_digest() -> None:
    """What a sum of products would take for the same: +1, -2 and +1 on tokens that follow each other."""
    before = {str(n): lease(n, 5_000) for n in (1, 2, 3)}
    after = {str(n): lease(n, 5_000 + by) for n, by in ((1, 1), (2, -2), (3, 1))}
    assert digest_of(before) != digest_of(after)


def test_i3_session_and_lease_changes_do_not_cancel() -> None:
    total = DigestSum()
    leases = DeadlineTable(total, 3, Lease, lambda each: each.id)
    sessions = DeadlineTable(total, 4, Session, lambda each: each.id)
    leases.put("a", lease(1, 5_000))
    sessions.put("s", Session("s", "default", "ann", 1, 1_000, 5_000, 7))
    before = total.value
    leases.prolong({"a": lease(1, 6_000)})
    sessions.prolong({"s": Session("s", "default", "ann", 1, 1_000, 4_000, 7)})
    assert total.value != before


def test_i3_duplicate_renewal_counts_once() -> None:
    log = MachineDriver().begin()
    first = log.lease("r", cleanup=file("a"))
    log.at_ms += 10
    assert log.renew(first.id, first.id, ttl_ms=2_000).remaining_ms == (2_000, 2_000)
    integrity.check(log.machine)
    assert integrity.restored(log.machine).digest() == log.machine.digest()


def test_i3_request_counts_while_remembered() -> None:
    """And which one it was. A retry that only some nodes remember is one operation there, and two elsewhere (I6)."""
    logs = [MachineDriver().begin() for _ in range(3)]
    for log, request_id in zip(logs, ("", "one", "two"), strict=True):
        log.one(log.acquiring(request_id=request_id, ttl_ms=120_000))
    assert len({log.machine.digest() for log in logs}) == 3
    for log in logs:
        log.advance(log.machine.bounds.request_age_ms_max + 1)
    assert len({log.machine.digest() for log in logs}) == 1


def test_i3_namespace_settings_change_digest() -> None:
    """Nodes that wait differently for a holder clean differently."""
    logs = [MachineDriver().begin(cleanup=replace(AT_ONCE, grace_ms_min=grace_ms)) for grace_ms in (0, 1)]
    assert len({log.machine.digest() for log in logs}) == 2
