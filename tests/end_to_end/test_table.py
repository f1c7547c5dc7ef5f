"""Both clients end each situation of the table as its model says. `make test` plays a sample, `make chaos` all."""

import math
import random

import pytest

from tests.end_to_end.table.rows import FAULTS, TIMINGS, for_each_client, situations
from tests.end_to_end.table.stage import Stage

AT_ONCE = 100
BATCH_COUNTS = {kind: math.ceil(len([*situations(kind)]) / AT_ONCE) for kind in (*TIMINGS, *FAULTS)}
BATCHES = [(kind, batch) for kind, count in BATCH_COUNTS.items() for batch in range(count)]


@pytest.mark.parametrize("kinds", [TIMINGS, *([each] for each in FAULTS)], ids="-".join)
def test_sample(kinds, seed, tmp_path, node_project):
    count = 10 if kinds is TIMINGS else 6
    rows = [row for kind in kinds for row in random.Random(seed).sample([*situations(kind)], count)]
    wrong = Stage(tmp_path, node_project).play(for_each_client(rows))
    assert not wrong, "\n".join(wrong)


@pytest.mark.long
@pytest.mark.parametrize(("kind", "batch"), BATCHES)
def test_all(kind, batch, tmp_path, node_project):
    """A batch takes rows from the whole table, because some faults cannot bite if none of its blocks has a lease."""
    rows = [*situations(kind)][batch :: BATCH_COUNTS[kind]]
    wrong = Stage(tmp_path, node_project).play(for_each_client(rows))
    assert not wrong, "\n".join(wrong)
