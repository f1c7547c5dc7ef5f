"""Photos with saved rows, and the application and operator that work with them."""

import asyncio
import itertools
import time
from contextlib import contextmanager

import garbagetruck
from tests.cluster_fixtures.command_line import Line
from tests.cluster_fixtures.local import PATIENCE_S
from tests.end_to_end.places.site import PREFIX, plan_site, running
from tests.support.references import OWNER
from tests.support.waiting import until

REVIEWS_S = 3.0
"""The time in which the leader looks for dropped values a few times."""


class Album:
    def __init__(self, site, truck):
        self.site = site
        self.database = site.database
        self.truck = truck
        self.line = Line(site.cluster)
        self._numbers = itertools.count()
        self._leases = {}

    def upload(self, count, *, folder=PREFIX):
        """Lease and write files, and return their values. They have no rows yet."""
        values = [f"{folder}{next(self._numbers)}.jpg" for _ in range(count)]
        for value in values:
            self._leases[value] = self.truck.acquire(value, ttl="1h", grace=0, cleanup=f"file:path={value}")
            self.site.path_of(value).write_text("a photo")
        return values

    def release(self, values):
        assert not any(self.truck.release([self._leases.pop(value) for value in values]))

    def insert(self, values):
        self.database.run("INSERT INTO photos (key) SELECT unnest($1::text[])", values)

    def save(self, count):
        """Return photos that have a row, and are still leased."""
        values = self.upload(count)
        self.insert(values)
        return values

    def save_untracked(self, count):
        """Return photos that only their rows hold."""
        values = self.save(count)
        self.release(values)
        self.until_untracked(values)
        return values

    def migrate(self, script):
        async def run():
            async with self.database.connect(OWNER) as owner:
                await owner.execute(script)

        asyncio.run(run())

    def list_warnings(self):
        return self.truck.status().warnings

    def until_warned(self, *words):
        """Wait until `garbagetruck status` prints all these words."""

        def says():
            text = " ".join(" ".join(self.line("status", exits=None)).split())
            return all(each in text for each in words)

        until(says, period_s=0.25)

    def until_not_warned(self):
        until(lambda: not any("references.photos" in each for each in self.list_warnings()), period_s=0.25)

    def until_untracked(self, values):
        until(lambda: {each.name for each in self.truck.resources.list()}.isdisjoint(values))

    def until_postponed(self, values):
        """Wait until the leader has considered each of these files, and has decided to wait."""
        for value in values:
            until(lambda value=value: "rows decide" in self.truck.cleanups.get(value).outcome_detail)

    def until_left(self, values):
        """Wait until these are the only files. Fail at once if one of them goes."""

        def are_the_only_ones():
            return self.assert_exist(values) == set(values)

        until(are_the_only_ones)

    def assert_exist(self, values):
        files = self.site.list_files()
        assert not set(values) - files, "these files were deleted"
        return files

    def assert_stay(self, values, until_s):
        """Watch the files until that monotonic time."""
        while True:
            missing = set(values) - self.site.list_files()
            if time.monotonic() >= until_s:
                return
            assert not missing, f"these went {until_s - time.monotonic():.1f} s too early"
            time.sleep(0.05)

    def assert_stay_while_others_go(self, values, *, folder):
        """Give the leader time for these files, and see it delete one in `folder` meanwhile."""
        (witness,) = self.upload(1, folder=folder)
        self.assert_stay(values, time.monotonic() + REVIEWS_S)
        self.release([witness])
        until(lambda: not self.site.path_of(witness).exists())
        self.assert_exist(values)


@contextmanager
def open_album(folder, server, *, is_declared=True, **options):
    site = plan_site(folder, server, **options)
    if is_declared:
        site.declare()
    with running(site), garbagetruck.connect_sync(site.cluster.endpoints, timeout=PATIENCE_S) as truck:
        if is_declared:
            site.until_recorded()
        yield Album(site, truck)
