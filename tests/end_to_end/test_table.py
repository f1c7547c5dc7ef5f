"""Both clients end the situations of the table as its model says.

`make test` plays a fixed sample. `make long` plays rows in which every two values meet, and some more by its seed.
"""

from random import Random

import pytest

from tests.end_to_end.table.rows import FAULTS, TIMINGS, for_each_client, pairs_of, situations
from tests.end_to_end.table.stage import ClosedTooLateError, Stage

FOR_EACH_STAGE = pytest.mark.parametrize("kinds", [TIMINGS, *([each] for each in FAULTS)], ids="-".join)


def sample(kinds, count, seed):
    return [row for kind in kinds for row in Random(seed).sample([*situations(kind)], count)]


def play(rows, folder, node_project):
    try:
        return Stage(folder, node_project).play(for_each_client(rows))
    except ClosedTooLateError:
        (folder / "again").mkdir()
        return Stage(folder / "again", node_project).play(for_each_client(rows))


@FOR_EACH_STAGE
def test_sample(kinds, tmp_path, node_project):
    rows = sample(kinds, 10 if kinds is TIMINGS else 6, seed=1)
    wrong = play(rows, tmp_path, node_project)
    assert not wrong, "\n".join(wrong)


@pytest.mark.long
@FOR_EACH_STAGE
def test_pairs(kinds, seed, tmp_path, node_project):
    rows = [row for kind in kinds for row in pairs_of(kind)] + sample(kinds, 2, seed)
    wrong = play(rows, tmp_path, node_project)
    assert not wrong, "\n".join(wrong)
