"""Each alarm, quota, change of handlers, restore and job of reused names has its effect, and breaks no rule.

The runs have one node and two programs, and end with their first episode. `make chaos` runs whole ones.
"""

import itertools
import re
from collections import defaultdict

import pytest

from garbagetruck.chaos.simulator import plan, simulation
from garbagetruck.chaos.simulator.programs import episodes, jobs, program
from garbagetruck.chaos.simulator.programs.faults import ProgramFaults
from garbagetruck.chaos.simulator.programs.workers import Workers
from garbagetruck.chaos.simulator.simulation import Simulation, simulate
from tests.support.sizes import long_except

EFFECTS = {
    "disk_alarm": "the disk of n1 is almost full",
    "memory_alarm": "the memory of n1 is almost full",
    "leases_quota": "QuotaExceeded.*leases_(per_holder_)?max",
    "sessions_quota": "continues in place of session",
    "rate": "over its requests_per_second",
    "other_store": "n1 finds the store other",
    "no_store": "n1 finds the store none",
    "reload": "n1 has reloaded its handlers: .*other",
    "reconfigure": "n1 starts run 2",
    "no_handler": "scratch fails: .*handler",
    "second_name": "n1 has reloaded its handlers: .*second",
    "move": "n1 has reloaded its handlers: .*moved",
    "restore": "n1 is restored at entry",
}


@pytest.fixture(autouse=True)
def short_runs(monkeypatch):
    monkeypatch.setattr(plan, "SIZES", [plan.ONE])
    monkeypatch.setattr(simulation, "QUIT_S", 6)
    monkeypatch.setattr(simulation, "PROGRAMS", ("p1", "p2"))
    monkeypatch.setattr(Workers, "_choose_fault_step", lambda self: None)
    monkeypatch.setattr(episodes, "BETWEEN_S", (1.0, 1.0))
    monkeypatch.setattr(Simulation, "_finish_run", lambda self: self._ending.wait(lambda: self._episodes.is_over))


def has_line(result, pattern):
    return any(re.search(pattern, line) for line in result.history)


def one_long_block_and_timers():
    """So each program has a block to come back for, and goes on asking for new leases."""
    jobs_of = defaultdict(lambda: itertools.chain([jobs.scratch], itertools.repeat(jobs.timer)))
    return lambda running: next(jobs_of[running.name])(running)


@pytest.mark.parametrize("kind", long_except(episodes.EPISODES, "disk_alarm", "other_store", "move", "restore"))
def test_i12_i13_i16_episode_bites(kind, monkeypatch):
    if kind in episodes.PRESSURES:
        monkeypatch.setattr(program, "WORK_S", (16.0,))
        monkeypatch.setitem(jobs.JOBS, "scratch", one_long_block_and_timers())
    if kind == "restore":
        monkeypatch.setattr(simulation, "QUIT_S", 10)
        monkeypatch.setattr(program, "WORK_S", (0.5,))  # so that the backup lacks some of the blocks
    result = simulate(1, (kind, "scratch"))
    assert result.violations == ()
    assert f"'{kind}': " in result.summary
    assert has_line(result, EFFECTS[kind])


@pytest.mark.long
@pytest.mark.parametrize(
    ("kinds", "effect"),
    [
        (("reuse",), r"cleanup of s3:/store/store/reused/.* ends: deleted"),
        (("record",), r"cleanup of s3:/database/store/.* ends: kept"),
        (("record", "workers"), r"cleanup of worker:/database/.* ends: kept"),
        (("retract",), r"asks for rows/.* blobs/.* unkeep=True"),
        (("erase",), r"enters albums/"),
        (("preview", "use"), r"enters previews/\d+ with \d"),
        (("temp", "receive", "workers"), r"enters tmp/\w+ with None"),
        (("lists",), r"cleanup of s3:/store/store/lists/.*-1 ends: deleted"),
        (("hold", "preview"), r"\[PlaceHold\]"),
        (("forget",), r"\[ForgetResource\]"),
        (("timer", "renew"), r"lease of p\d on timers/.* expires"),
    ],
    ids=[
        "reuse",
        "record",
        "record by workers",
        "retract",
        "erase all",
        "use of a leased name",
        "ticket of a kept thing",
        "lists",
        "hold",
        "forget",
        "timer",
    ],
)
def test_i14_job_has_its_effect(kinds, effect):
    for seed in range(1, 10):
        result = simulate(seed, (*kinds, "clock_rate"))
        assert result.violations == ()
        if has_line(result, effect):
            return
    pytest.fail("no seed shows it")


def test_i15_a_stream_keeps_the_session_of_a_stopped_program(monkeypatch):
    def stop_for_two_ttls(self):
        for each in self._programs.values():
            self._call_later(1.0, each.process.pause)
            self._call_later(1.0 + 2 * program.TTL_S, each.process.resume)
            each.record_disconnection(0 if each.resume else 1.0 + 2 * program.TTL_S, looks_like_exit=True)

    monkeypatch.setattr(program, "WORK_S", (16.0,))
    monkeypatch.setattr(simulation, "QUIT_S", 10)
    monkeypatch.setattr(ProgramFaults, "start", stop_for_two_ttls)
    result = simulate(1, ("scratch", "crash"))
    assert result.violations == ()
    assert has_line(result, "lease of p1 on .* expires")
    assert not has_line(result, "lease of p2 on .* expires")


def test_alarms_quotas_and_a_restore_meet():
    result = simulate(1, ("disk_alarm", "leases_quota", "restore", "scratch"))
    steps = [line.split()[-1] for line in result.history if " episode " in line]
    assert (result.violations, steps[:3]) == ((), ["begins"] * 3)
