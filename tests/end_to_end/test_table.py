"""Both clients end each situation of the table as its model says. `make test` plays a sample, `make chaos` all."""

import random

import pytest

from tests.end_to_end.table.model import outcomes
from tests.end_to_end.table.rows import FAULTS, TIMINGS, for_each_client, situations
from tests.end_to_end.table.stage import Stage

SITUATIONS_AT_ONCE = 100
BATCHES = [
    pytest.param(kind, rows[start : start + SITUATIONS_AT_ONCE], id=f"{kind}-{start}")
    for kind in (*TIMINGS, *FAULTS)
    for rows in [list(situations(kind))]
    for start in range(0, len(rows), SITUATIONS_AT_ONCE)
]


async def check(rows, folder, node_project):
    wrong = await Stage(folder, node_project).play(for_each_client(rows))
    told = (f"{row}\n    is {found}\n    not {outcomes(row)}" if row else f"left: {found}" for row, found in wrong)
    assert not wrong, "\n".join(told)


@pytest.mark.parametrize("kinds", [TIMINGS, *([each] for each in FAULTS)], ids="-".join)
async def test_sample(kinds, seed, tmp_path, node_project):
    rows = [row for kind in kinds for row in random.Random(seed).sample(list(situations(kind)), 30)]
    await check(rows, tmp_path, node_project)


@pytest.mark.long
@pytest.mark.parametrize(("kind", "rows"), BATCHES)
async def test_all(kind, rows, tmp_path, node_project):
    await check(rows, tmp_path, node_project)
