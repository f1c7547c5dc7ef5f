"""A lease's first cleanup deletes the row itself, which leaves an entry that holds the file (I19)."""

import pytest

from garbagetruck.base.references import Holding
from garbagetruck.base.units import HOUR_MS
from garbagetruck.cluster.handlers.interface import CleanupResult
from garbagetruck.cluster.handlers.references import Answer, Decision
from garbagetruck.cluster.machine.records import ResourceState
from tests.unit.cleanup.fakes import ProbeHandler
from tests.unit.cleanup.references.stage import RowsHandler, register, register_files, staged


@pytest.fixture
async def draft(tmp_path, rows, photos, monkeypatch):
    """The stage after the first of three cleanups. While `stage.holding` is set, it holds the file `a`."""
    statement = ProbeHandler()
    statement.may_keep = lambda _: True
    answer = rows._answer

    async def delete_row(call):
        stage.holding = Holding(undo_left_ms=HOUR_MS)
        return CleanupResult.done()

    def answer_with_holding(values, tables):
        return Decision(Answer.HELD, stage.holding) if stage.holding else answer(values, tables)

    statement.on_clean = delete_row
    monkeypatch.setattr(rows, "_answer", answer_with_holding)
    handlers = register_files(tmp_path), register("probe", statement), register("app", RowsHandler(rows))
    async with staged(*handlers) as stage:
        stage.holding = None
        stage.files = photos / "a", tmp_path / "thumbnail"
        photos.mkdir(parents=True)
        for each in stage.files:
            each.touch()
        stage.use(("probe", {"name": "row"}), *(("file", {"path": str(each)}) for each in stage.files), resource="a")
        await stage.clean()
        yield stage


async def test_remaining_cleanups_run_after_the_undo_window(draft, rows):
    assert draft.find("a").state is ResourceState.DUE
    assert "undo window" in draft.why_it_waits("a")
    asked = rows.count("ask")
    await draft.clean(HOUR_MS - 60_000)
    assert (rows.count("ask"), [each.exists() for each in draft.files]) == (asked, [True, True])
    draft.holding = None
    await draft.clean(120_000)
    assert [each.exists() for each in draft.files] == [False, False]


async def test_row_that_is_put_back_in_time_saves_the_file(draft):
    draft.holding = Holding(columns=("photos.key",))
    await draft.clean(2 * HOUR_MS)
    assert [each.exists() for each in draft.files] == [True, True]
