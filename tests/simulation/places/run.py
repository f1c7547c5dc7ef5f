"""Plays one seed: races under faults, then a calm, and last an application that moves to another database."""

import math
from types import SimpleNamespace
from unittest import mock

from garbagetruck.base.units import NS_PER_S
from garbagetruck.chaos.simulator.world import World
from garbagetruck.cluster.cleanup.references import jobs, surveyor
from garbagetruck.cluster.machine.records.operations import ApproveSurvey
from garbagetruck.cluster.references import read_summary
from tests.simulation.places import faults, races
from tests.simulation.places.cluster import Cluster
from tests.simulation.places.oracle import Oracle
from tests.simulation.places.site import HANDLERS, TARGET, UNNAMED, WINDOW_S, Site, Tables

RACE_EVERY_S = 2.0
MOMENT_S_MAX = 4 * WINDOW_S
"""How long a race or a fault waits for a moment that may never come."""


class Run:
    """`failures` has the violations, and `counts` what has happened. `kinds` of faults strike once each."""

    def __init__(self, seed, kinds=faults.KINDS):
        self.world = world = World(seed)
        self._chance = world.random("run")
        self._kinds = list(kinds)
        self._site = Site(world)
        self._databases = {handler: Tables() for handler in HANDLERS}
        self._oracle = Oracle(world, self._site, self._databases)
        self._cluster = Cluster(world, self._site, self._databases, self._oracle, "production")
        self._faults = faults.Faults(self._cluster, world.random("faults"))
        self._garbage = []
        self._running = 0
        self._is_racing = True
        self._is_over = False
        self.failures = world.failures
        self.counts = self._oracle.counts

    def play(self, until_ns=math.inf):
        world = self.world
        clock = SimpleNamespace(monotonic_ns=lambda: world.now_ns)
        with mock.patch.object(jobs, "time", clock), mock.patch.object(surveyor, "time", clock):
            try:
                self._cluster.elect()
                self._go_on(self._direct())
                while world.now_ns <= until_ns and not (self._is_over or world.failures):
                    world.run_until(world.now_ns + NS_PER_S)
            finally:
                world.close_all()
        return self

    def _go_on(self, steps):
        """Run a generator until it yields, and have it go on when the time or the moment has come."""
        wanted = next(steps, None)
        pending = [steps]

        def go_on_once():
            if pending:
                self._go_on(pending.pop())

        if isinstance(wanted, str | tuple):
            self._site.call_at(wanted, go_on_once)
            self.world.after(MOMENT_S_MAX * NS_PER_S, go_on_once)
        elif wanted is not None:
            self.world.after(round(wanted * NS_PER_S), go_on_once)

    def _direct(self):
        chance = self._chance
        yield WINDOW_S / 4
        assert self.counts["surveys"], "the first survey has not counted"
        self._go_on(self._start_races())
        self._go_on(self._approve_now_and_then())
        yield 2 * WINDOW_S
        for kind in chance.sample(self._kinds, len(self._kinds)):
            self.world.note(f"fault: {kind.__name__}")
            yield from kind(self._faults)
            self.counts[kind.__name__] += 1
            yield chance.uniform(WINDOW_S / 2, 2 * WINDOW_S)
        self._is_racing = False
        while self._running:
            yield 1
        for number in range(3):  # the application has moved, so no row ever names these
            self._site.write(f"{UNNAMED}after-the-move-{number}.jpg")
        yield 3 * WINDOW_S
        self._oracle.check_end(self._garbage)
        self._is_over = True

    def _start_races(self):
        while self._is_racing:
            for kind in self._chance.sample(races.KINDS, len(races.KINDS)):
                self._go_on(self._race(kind))
                yield self._chance.uniform(0, 2 * RACE_EVERY_S)

    def _race(self, kind):
        self._running += 1
        self.counts["races"] += 1
        yield from kind(races.Race(self._cluster, self.world.random(f"race {self.counts['races']}"), self._garbage))
        self._running -= 1

    def _approve_now_and_then(self):
        cluster = self._cluster
        while True:
            yield WINDOW_S / 2
            summary = read_summary(cluster.machine.surveys_of(TARGET).summary)
            if summary.awaits_approval and not self._faults.is_operator_away:
                cluster.write(ApproveSurvey(cluster.log.at_ms, "", "ops", TARGET, summary.ended_ms, summary.missing))
                self._oracle.approved_s = self._oracle.last_survey_s
                self.counts["approvals"] += 1
