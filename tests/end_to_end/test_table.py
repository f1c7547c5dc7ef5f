"""Both clients end each situation of the table as its model says. `make test` plays a sample, `make chaos` all."""

import random

import pytest

from tests.end_to_end.table.rows import FAULTS, TIMINGS, for_each_client, situations
from tests.end_to_end.table.stage import Stage

AT_ONCE = 100
BATCHES = [(kind, start) for kind in (*TIMINGS, *FAULTS) for start in range(0, len([*situations(kind)]), AT_ONCE)]


@pytest.mark.parametrize("kinds", [TIMINGS, *([each] for each in FAULTS)], ids="-".join)
def test_sample(kinds, seed, tmp_path, node_project):
    count = 10 if kinds is TIMINGS else 6
    rows = [row for kind in kinds for row in random.Random(seed).sample([*situations(kind)], count)]
    wrong = Stage(tmp_path, node_project).play(for_each_client(rows))
    assert not wrong, "\n".join(wrong)


@pytest.mark.long
@pytest.mark.parametrize(("kind", "start"), BATCHES)
def test_all(kind, start, tmp_path, node_project):
    wrong = Stage(tmp_path, node_project).play(for_each_client([*situations(kind)][start : start + AT_ONCE]))
    assert not wrong, "\n".join(wrong)
