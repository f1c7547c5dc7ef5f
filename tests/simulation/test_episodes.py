"""Each alarm, quota, change of handlers, restore and job of reused names has its effect, and breaks no rule.

The runs have one node and two programs, and end with their first episode. `make chaos` runs whole ones.
"""

import re

import pytest

from garbagetruck.chaos.simulator.programs import episodes, program, simulation
from garbagetruck.chaos.simulator.programs.simulation import ProgramSimulation, simulate_programs
from garbagetruck.chaos.simulator.programs.workers import Workers

EFFECTS = {
    "disk_alarm": "the disk of n1 is almost full",
    "memory_alarm": "the memory of n1 is almost full",
    "leases_quota": "QuotaExceeded.*leases_(per_holder_)?max",
    "sessions_quota": "goes on in place of session",
    "rate": "over its requests_per_second",
    "other_store": "n1 finds the store other",
    "no_store": "n1 finds the store none",
    "reload": "n1 has reloaded its handlers: .*other",
    "reconfigure": "n1 starts run 2",
    "second_name": "n1 has reloaded its handlers: .*second",
    "move": "n1 has reloaded its handlers: .*moved",
    "restore": "n1 is restored at entry",
}


@pytest.fixture(autouse=True)
def short_runs(monkeypatch):
    monkeypatch.setattr(simulation, "THREE", simulation.ONE)
    monkeypatch.setattr(simulation, "QUIT_S", 6)
    monkeypatch.setattr(simulation, "PROGRAMS", ("p1", "p2"))
    monkeypatch.setattr(Workers, "_draw_step", lambda self: None)
    monkeypatch.setattr(episodes, "BETWEEN_S", (1.0, 1.0))
    monkeypatch.setattr(ProgramSimulation, "_settle", lambda self: self._wait(lambda: self._episodes.is_over))


def has_line(result, pattern):
    return any(re.search(pattern, line) for line in result.history)


@pytest.mark.parametrize("kind", episodes.EPISODES)
def test_i12_i13_i16_episode_bites(kind, monkeypatch):
    if kind in episodes.PRESSURES:
        monkeypatch.setattr(program, "WORK_S", (0.5, 16.0))
    if kind == "restore":
        monkeypatch.setattr(simulation, "QUIT_S", 10)
    result = simulate_programs(1, (kind, "scratch"))
    assert result.violations == ()
    assert f"'{kind}': " in result.summary
    assert has_line(result, EFFECTS[kind])


@pytest.mark.parametrize(
    ("kinds", "effect"),
    [
        (("reuse",), r"cleanup of store:/store/reused/.* ends: deleted"),
        (("record",), r"cleanup of store:/database/.* ends: kept"),
        (("record", "workers"), r"cleanup of worker:/database/.* ends: kept"),
        (("retract",), r"asks for rows/.* blobs/.* unkeep=True"),
        (("erase",), r"enters albums/"),
        (("preview", "use"), r"enters previews/\d+ with \d"),
        (("temp", "take_over", "workers"), r"enters tmp/\w+ with None"),
    ],
    ids=[
        "reuse",
        "record",
        "record by workers",
        "retract",
        "erase all",
        "use of a leased name",
        "ticket of a kept thing",
    ],
)
def test_i14_job_has_its_effect(kinds, effect):
    result = simulate_programs(1, (*kinds, "slow"))
    assert result.violations == ()
    assert has_line(result, effect)
