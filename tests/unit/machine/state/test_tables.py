"""Tables that spare themselves work have the digest and the views of a plain one."""

import random
from operator import attrgetter

import pytest

from garbagetruck.cluster.machine.records import Cleaned
from garbagetruck.cluster.machine.state.tables import (
    DigestSum,
    HistoryTable,
    Table,
    TallyTable,
    encode_and_estimate_sizes,
)


def empty(kind):
    digest = DigestSum()
    return digest, kind(digest, 81, Cleaned, attrgetter("namespace"))


@pytest.mark.parametrize("kind", [TallyTable, HistoryTable])
def test_i3_digest_and_view_match_plain_table(kind, seed: int) -> None:
    rng = random.Random(seed)
    (plain_digest, plain), (digest, table) = empty(Table), empty(kind)
    for _ in range(30):
        rows, view = list(plain.values()), table.view()
        for _ in range(rng.randrange(20)):
            row, is_put = Cleaned(rng.choice("abcd"), rng.randrange(1_000)), rng.random() < 0.8
            for each in (plain, table):
                if is_put and isinstance(table, Table):
                    each.put_and_evict(row.namespace, row, 3)
                elif is_put:
                    each.put(row.namespace, row)
                else:
                    each.discard(row.namespace)
        assert view.read(10) == rows
        table.close_view()
        assert (digest.value, list(table.items())) == (plain_digest.value, list(plain.items()))
        assert not isinstance(table, Table) or list(table.after(0)) == list(plain.after(0))


@pytest.mark.parametrize(("fitting", "rows_max", "left"), [(4, 9, "abcd"), (3, 9, "bcd"), (0, 2, "cd"), (0, 9, "")])
def test_history_drops_oldest_rows_to_fit(fitting: int, rows_max: int, left: str) -> None:
    (plain_digest, plain), (digest, table) = empty(Table), empty(HistoryTable)
    for name in "abcd":
        table.put(name, Cleaned(name))
    for name in left:
        plain.put(name, Cleaned(name))
    view, (_, [weight]) = table.view(), encode_and_estimate_sizes([Cleaned("a")])
    table.shrink(fitting * weight, rows_max)
    assert [name for _, name in table.after(0)] == list(table) == list(left)
    assert (digest.value, table.size_bytes) == (plain_digest.value, len(left) * weight)
    assert [each.namespace for each in view.read(10)] == list("abcd")
