"""`make chaos` announces, bounds and runs every part, and exits with the worst verdict."""

import importlib.util
import sys
from collections.abc import Callable
from functools import cache
from types import ModuleType

import pytest

from garbagetruck.chaos.scenarios import SCENARIOS
from tests.architecture.checkout import ROOT

# A fake command: it prints its arguments, and exits or hangs as the last one says.
STAND_IN = "import sys, time; time.sleep(60) if sys.argv[-1] == 'never' else sys.exit(int(sys.argv[-1]))"


@pytest.fixture
def chaos(monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    spec = importlib.util.spec_from_file_location("run_chaos", ROOT / "tools/run_chaos.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, "run_chaos", module)
    spec.loader.exec_module(module)
    return module


@pytest.fixture
def whole(chaos: ModuleType, monkeypatch: pytest.MonkeyPatch) -> Callable[..., int]:
    """The run of parts that end so; the first word of each is how, the second for how long it may go on."""

    def run(*parts: tuple[str, float]) -> int:
        program = (sys.executable, "-c", STAND_IN)
        planned = [chaos.Part(f"ends with {how}", [how], s_max, program) for how, s_max in parts]
        monkeypatch.setattr(chaos, "parts_of", lambda _: planned)
        monkeypatch.setattr(sys, "argv", ["run_chaos.py"])
        return int(chaos.main())

    return run


@pytest.mark.parametrize(("ends", "code"), [("000", 0), ("030", 3), ("031", 1), ("302", 2), ("120", 1)], ids=str)
def test_exit_code_is_worst_verdict_of_all_parts(
    whole: Callable[..., int], capsys: pytest.CaptureFixture[str], ends: str, code: int
) -> None:
    assert whole(*((each, 60.0) for each in ends)) == code
    told = capsys.readouterr().err
    assert "=== 1 of 3: ends with" in told
    assert "=== 3 of 3 parts" in told


def test_timed_out_part_is_undecided(whole: Callable[..., int], capsys: pytest.CaptureFixture[str]) -> None:
    assert whole(("never", 0.2), ("0", 60.0)) == 3
    assert "not done after 0 minutes" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("ends", "code", "said"), [("30", 0, "passed at try 2"), ("10", 1, "VIOLATED"), ("3330", 3, "undecided at try 3")]
)
def test_only_an_undecided_part_runs_again(chaos, ends, code, said, tmp_path):
    (tmp_path / "ends").write_text("\n".join(ends))
    next_end = 'code=$(head -n 1 "$0"); tail -n +2 "$0" >"$0.new"; mv "$0.new" "$0"; exit $code'
    done = chaos.run(chaos.Part("a scenario", [str(tmp_path / "ends")], 60.0, ("sh", "-c", next_end), tries=3))
    assert (done.code, done.said) == (code, said)


@pytest.mark.long
def test_plan_has_all_scenarios_that_fit_memory(
    chaos: ModuleType, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    planned: list[str] = []

    def note(part: object) -> object:
        arguments = part.arguments  # type: ignore[attr-defined]
        planned.append(" ".join(arguments))
        return chaos.Done(part, 0, "passed", 0.0)

    monkeypatch.setattr(chaos, "run", note)
    monkeypatch.setattr(chaos, "scenarios", cache(chaos.scenarios))
    monkeypatch.setattr(sys, "argv", ["run_chaos.py", "--seed", "7"])
    monkeypatch.setattr(chaos, "free_bytes", lambda: 1 << 30)
    assert chaos.main() == 0
    assert {each.split()[1] for each in planned if each.startswith("run ")} == set(SCENARIOS)
    assert "-m (long or randomized) and not deploy" in planned
    assert not any("--size" in each for each in planned)
    assert "want" in capsys.readouterr().err
    monkeypatch.setattr(chaos, "free_bytes", lambda: 64 << 30)
    assert chaos.main() == 0
    assert planned[-1] == "run mass-expiry-leader-dies --size 1000000 --seed 7"
