"""The flags of `garbagetruck chaos`: what there is, what is refused, and what each verdict exits with."""

import json
import tempfile
from pathlib import Path

import pytest
from typer.testing import CliRunner

from garbagetruck.chaos.report import Report, build_undecided_report
from garbagetruck.chaos.scenarios import SCENARIOS
from garbagetruck.chaos.simulator.result import RunOutcome
from garbagetruck.cli.commands import chaos
from garbagetruck.cli.exits import Exit


def report(verdict: RunOutcome) -> Report:
    return Report(
        scenario="kill-all",
        seed=7,
        verdict=verdict,
        violations=("I1: gone",) if verdict is RunOutcome.VIOLATED else (),
        doubts=("it did not bite",) if verdict is RunOutcome.UNDECIDED else (),
        repeat="garbagetruck chaos run kill-all --seed 7",
        seconds=1.0,
        counts={"acquired": 3},
        timeline=("0.1 s  n1 leads",),
    )


@pytest.fixture
def verdicts(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> list[RunOutcome]:
    """What the next runs come to; nothing is run."""
    coming: list[RunOutcome] = []
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(chaos, "_run_one_scenario", lambda *_: report(coming.pop(0)))
    return coming


def run(*arguments: str) -> tuple[int, str]:
    ran = CliRunner().invoke(chaos.app, arguments)
    return ran.exit_code, ran.output


def test_list_shows_every_scenario() -> None:
    code, told = run("list")
    assert code == 0
    for each in SCENARIOS.values():
        assert each.name in told
        assert each.summary in told
    assert [each["scenario"] for each in json.loads(run("list", "-o", "json")[1])] == list(SCENARIOS)


@pytest.mark.parametrize(
    ("coming", "code"),
    [
        ([RunOutcome.PASSED, RunOutcome.PASSED], Exit.DONE),
        ([RunOutcome.UNDECIDED, RunOutcome.PASSED], 3),
        ([RunOutcome.VIOLATED, RunOutcome.UNDECIDED], 1),
    ],
)
def test_the_worst_verdict_decides_the_exit_code(
    verdicts: list[RunOutcome], coming: list[RunOutcome], code: int, tmp_path: Path
) -> None:
    verdicts.extend(coming)
    assert run("run", "kill-all", "kill-leader")[0] == code
    assert verdicts == [], "every scenario is run, whatever became of the first"
    assert bool(list(tmp_path.iterdir())) == (code != 0), "what did not pass can be looked at"


def test_violation_prints_repeat_command(verdicts: list[RunOutcome]) -> None:
    verdicts.append(RunOutcome.VIOLATED)
    _, told = run("run", "kill-all", "--seed", "7")
    assert "VIOLATION I1: gone" in told
    assert "repeat it: garbagetruck chaos run kill-all --seed 7" in told


def test_repeat_command_keeps_given_flags() -> None:
    said = {"--duration": "5s", "--outage": None, "--times": 2, "--clients": None, "--nodes": None, "--size": None}
    assert (
        chaos._format_rerun_command("soak", 3, said) == "garbagetruck chaos run soak --seed 3 --duration 5s --times 2"
    )


def test_json_is_one_array_of_reports(verdicts: list[RunOutcome], capsys: pytest.CaptureFixture[str]) -> None:
    verdicts.append(RunOutcome.PASSED)
    ran = CliRunner().invoke(chaos.app, ["run", "kill-all", "-o", "json"])
    (shown,) = json.loads(ran.stdout)
    assert (shown["scenario"], shown["verdict"], shown["acquired"]) == ("kill-all", "passed", 3)


def test_bad_arguments_are_usage_errors(verdicts: list[RunOutcome]) -> None:
    assert run("run", "earthquake")[0] == Exit.USAGE
    assert run("run", "soak", "--duration", "long")[0] == Exit.USAGE
    assert run("run")[0] == Exit.USAGE


def test_flags_override_scenario_defaults() -> None:
    said = {"--duration": "5s", "--outage": None, "--times": 2, "--clients": None, "--nodes": None, "--size": None}
    plan = chaos._build_scenario_plan(SCENARIOS["cut-node"], 3, said)
    assert (plan.duration_s, plan.outage_s, plan.times, plan.clients) == (5.0, 30.0, 2, chaos.CLIENTS)
    mass = SCENARIOS["mass-expiry-leader-dies"]
    assert chaos._build_scenario_plan(mass, 3, said).size == 100_000
    assert chaos._build_scenario_plan(mass, 3, {**said, "--size": 1_000_000}).size == 1_000_000


def test_failed_cluster_start_is_undecided() -> None:
    shown = build_undecided_report("kill-all", 1, "no ports", "again")
    assert shown.verdict is RunOutcome.UNDECIDED
    assert any("no ports" in line for line in shown.format_lines())


@pytest.mark.long
def test_simulated_seeds_are_counted_by_verdict() -> None:
    code, told = run("simulate", "--seeds", "2", "--start", "3", "--world", "raft")
    assert code in {0, 3}
    assert "raft simulator, seeds 3 to 4:" in told
