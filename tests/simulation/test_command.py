"""The simulator's command: what it prints, and how it exits."""

from pathlib import Path

import pytest

from garbagetruck.chaos.simulator.__main__ import EXIT_PASSED, EXIT_UNDECIDED, EXIT_VIOLATED, main
from garbagetruck.chaos.simulator.oracle import Oracle
from garbagetruck.chaos.simulator.raft.faults import Faults


@pytest.mark.long
def test_passing_seed_exits_zero_and_writes_history(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    history = tmp_path / "history.txt"
    assert main(["--world", "raft", "--seeds", "1", "--start", "2", "--history", str(history)]) == EXIT_PASSED
    assert "seed 2 passed" in capsys.readouterr().out
    assert "acknowledged" in history.read_text()


def test_violation_prints_seed_and_repeat_command(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(Oracle, "check_lease_created", lambda self, *_, **__: self.fail("planted"))
    assert main(["--seeds", "2", "--start", "5", "--faults", "kill"]) == EXIT_VIOLATED
    out = capsys.readouterr().out
    assert "seed 5 violated" in out
    assert "--seeds 1 --start 5 --history history.txt --faults kill" in out
    assert "seed 6" not in out, "it ends at the first violation"


@pytest.mark.long
def test_run_without_effective_fault_is_undecided(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Faults, "schedule_faults", lambda self, until_ms: None)
    assert main(["--world", "raft", "--seeds", "1", "--faults", "kill"]) == EXIT_UNDECIDED


def test_an_unknown_kind_of_fault_is_refused() -> None:
    with pytest.raises(ValueError, match=r"choose from .*kill.*split.*upload"):
        main(["--seeds", "1", "--faults", "cosmic-rays"])
