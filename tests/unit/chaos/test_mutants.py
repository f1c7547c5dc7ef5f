"""Every mutant can be planted and undone, and no verdict is given for the wrong reason."""

import re
from pathlib import Path

import pytest

from garbagetruck.chaos.mutants import trial
from garbagetruck.chaos.mutants.mutant import CLUSTER, Catcher, Mutant, make_cluster_catcher, mutant
from garbagetruck.chaos.mutants.patch import Patch, temporary_patch
from garbagetruck.chaos.mutants.table import MUTANTS
from garbagetruck.chaos.mutants.trial import TrialOutcome, run_control, run_simulated_trial
from garbagetruck.chaos.simulator.result import Result, RunOutcome
from garbagetruck.cluster.machine import keeping
from garbagetruck.cluster.machine.keeping import keeps

ROOT = Path(__file__).parents[3]
HAZARD_ROW = re.compile(r"^\| (\d+) \|", re.MULTILINE)
MUTANTS_MIN = 30


class Guarded:
    """Something with a guard."""

    guard = "on"


class TestTheTable:
    def test_mutant_count_meets_minimum(self) -> None:
        assert len(MUTANTS) >= MUTANTS_MIN

    def test_every_hazard_that_a_mutant_names_is_documented(self) -> None:
        hazards = set(HAZARD_ROW.findall((ROOT / "cluster/raft/README.md").read_text(encoding="utf-8")))
        guarded = {each for one in MUTANTS.values() for each in re.findall(r"hazard (\d+)", one.guard)}
        assert hazards, "the table of hazards was not found"
        assert guarded - hazards == set()

    @pytest.mark.parametrize("each", MUTANTS.values(), ids=lambda each: each.name)
    def test_mutant_can_be_applied_and_undone(self, each: Mutant) -> None:
        with temporary_patch() as first, temporary_patch() as second:
            each.plant(first)
            planted = [vars(target)[name] for target, name, _ in first._former]
            each.plant(second)
            assert second.patched_names == first.patched_names
            second.undo()
            assert [vars(target)[name] for target, name, _ in first._former] == planted
        assert first.patched_names
        assert first._former == []


class TestPatching:
    def test_undo_restores_inherited_attribute(self) -> None:
        class Heir(Guarded):
            pass

        with temporary_patch() as patch:
            patch.setattr(Heir, "guard", "off")
            assert (Heir.guard, Guarded.guard) == ("off", "on")
        assert "guard" not in vars(Heir)

    def test_function_is_replaced_behind_its_entry_point_too(self) -> None:
        original = keeping.remember
        with temporary_patch() as patch:
            patch.setattr(keeps, "remember", print)
            assert (keeps.remember, keeping.remember) == (print, print)
        assert (keeps.remember, keeping.remember) == (original, original)

    def test_patching_missing_attribute_raises(self) -> None:
        with pytest.raises(AttributeError):
            Patch().setattr(Guarded, "former_guard", "off")


def off(catcher: Catcher) -> Mutant:
    @mutant(guard="a guard", breaks="I1", catcher=catcher)
    def a_guard_is_off(patch: Patch) -> None:
        """Nothing is guarded."""
        patch.setattr(Guarded, "guard", "off")

    return a_guard_is_off


def violated_when(monkeypatch: pytest.MonkeyPatch, found: dict[tuple[int, str], str]) -> None:
    """Have the cluster's world find that, by seed and by whether the guard is on."""

    def simulate(seed: int, faults: object) -> Result:
        violations = (found[seed, Guarded.guard],) if (seed, Guarded.guard) in found else ()
        return Result(seed, RunOutcome.VIOLATED if violations else RunOutcome.PASSED, violations, (), "")

    monkeypatch.setattr(trial, "WORLDS", {CLUSTER: simulate})


class TestASimulatedTrial:
    def test_mutant_only_violation_counts_as_caught(self, monkeypatch: pytest.MonkeyPatch) -> None:
        violated_when(monkeypatch, {(3, "off"): "I1: gone"})
        catcher = make_cluster_catcher(names="I1", seeds=5)
        shown = run_simulated_trial(off(catcher))
        assert (shown.fate, shown.said) == (TrialOutcome.CAUGHT, "seed 3: I1: gone")
        assert Guarded.guard == "on"

    def test_mutant_without_violation_survives(self, monkeypatch: pytest.MonkeyPatch) -> None:
        violated_when(monkeypatch, {(6, "off"): "I1: gone"})
        catcher = make_cluster_catcher(seeds=5)
        assert run_simulated_trial(off(catcher)).fate is TrialOutcome.SURVIVED

    def test_unexpected_violation_is_undecided(self, monkeypatch: pytest.MonkeyPatch) -> None:
        violated_when(monkeypatch, {(1, "off"): "I4: forgotten"})
        catcher = make_cluster_catcher(names="I1")
        assert run_simulated_trial(off(catcher)).fate is TrialOutcome.UNDECIDED

    def test_violation_without_mutant_is_undecided(self, monkeypatch: pytest.MonkeyPatch) -> None:
        violated_when(monkeypatch, {(1, "off"): "I1: gone", (1, "on"): "I1: gone"})
        catcher = make_cluster_catcher()
        assert run_simulated_trial(off(catcher)).fate is TrialOutcome.UNDECIDED
        assert run_control([catcher]) == "cluster simulator, seed 1, all faults: I1: gone"
