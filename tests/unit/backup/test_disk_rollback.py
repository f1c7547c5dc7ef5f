"""The archive reveals disks that were put back to an earlier time, and the finding is never lost (I1, I3)."""

import pytest

from garbagetruck.cluster.backup.archiving.archiver import format_rollback_message
from garbagetruck.cluster.machine.pauses import pause_cleanups, resume_cleanups
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.machine.records.operations import PauseCleanups, ResumeCleanups
from garbagetruck.storage.memory import Vault
from garbagetruck.storage.records import Span
from tests.support.waiting import eventually
from tests.unit.backup.archive_stage import holds_cleanups, running, stage
from tests.unit.replication.rig import turns


@pytest.fixture
def vault() -> Vault:
    return Vault()


@pytest.mark.parametrize("applied", [20, 40], ids=["is not as far again", "is further by now"])
async def test_i1_i3_rollback_stops_archive_and_cleanups(vault: Vault, applied: int) -> None:
    """All machines were brought back from a backup: the archive knows of leases that this history never had."""
    before, after = stage(vault), stage(vault)
    before.log.applied = 30
    async with running(before):
        before.archiver.started_leading(1)
        await before.until_archived()
    after.log.applied, after.log.history = applied, b" again"
    async with running(after):
        after.archiver.started_leading(1)
        await eventually(lambda: after.progress.failure != "")
        assert "put back to an earlier time" in after.progress.failure
        assert holds_cleanups(after)
        after.log.applied = 50
        await turns(50)
    assert await after.spans() == [Span(1, 30, 1)]


async def test_i1_i3_rollback_report_survives_other_pauses(
    vault: Vault,
) -> None:
    """An operator's own pause, earlier or later, must not erase the only evidence."""
    before, after = stage(vault), stage(vault)
    before.log.applied = 30
    async with running(before):
        before.archiver.started_leading(1)
        await before.until_archived()
    after.log.applied, after.log.history = 40, b" again"
    state = after.state
    state.raise_feature_level(LEVEL_NEWEST)
    async with running(after):
        after.archiver.started_leading(1)
        for reason in ("", "we look into it", "é" * 512):
            pause_cleanups(state, PauseCleanups(0, "", "", "ops", reason))
            await eventually(lambda: format_rollback_message(Span(1, 30, 1)) in state.cleanups_pause_reason)
            assert reason[:100] in state.cleanups_pause_reason


async def test_i1_i3_rollback_is_known_after_log_compaction(vault: Vault) -> None:
    """It ran on despite the warning, and restarts. No entry is left to compare, only the reason for the pause."""
    before, after = stage(vault), stage(vault)
    before.log.applied = 30
    async with running(before):
        before.archiver.started_leading(1)
        await before.until_archived()
    after.log.applied, after.log.first = 60, 50
    pause_cleanups(
        after.state,
        PauseCleanups(0, "", "", "storage", f"{format_rollback_message(Span(1, 30, 1))}; stop this cluster"),
    )
    async with running(after):
        after.archiver.started_leading(2)
        await eventually(lambda: after.progress.failure != "" or after.progress.archived_index > 30)
        assert "put back to an earlier time" in after.progress.failure
        assert holds_cleanups(after)
        state = after.state
        resume_cleanups(state, ResumeCleanups(0, "", "", "ops", "it looks fine"))
        await eventually(lambda: state.cleanups_paused or after.progress.archived_index > 30)
        assert state.cleanups_pause_reason.startswith(format_rollback_message(Span(1, 30, 1)))
    assert await after.spans() == [Span(1, 30, 1)]
