"""Photos with saved rows, and the application and operator that work with them."""

import itertools
from contextlib import contextmanager

import garbagetruck
from tests.cluster_fixtures.command_line import Line
from tests.cluster_fixtures.local import PATIENCE_S
from tests.end_to_end.places.site import PREFIX, plan_site, running
from tests.support.waiting import until


class Album:
    def __init__(self, site, truck):
        self.site = site
        self.database = site.database
        self.truck = truck
        self.line = Line(site.cluster)
        self._numbers = itertools.count()
        self._leases = {}

    def upload(self, count):
        """Lease and write files, and return their values. They have no rows yet."""
        values = [f"{PREFIX}{next(self._numbers)}.jpg" for _ in range(count)]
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

    def until_untracked(self, values):
        until(lambda: {each.name for each in self.truck.resources.list()}.isdisjoint(values))

    def until_left(self, values):
        """Wait until these are the only files. Fail at once if one of them goes."""

        def are_the_only_ones():
            return self.assert_exist(values) == set(values)

        until(are_the_only_ones)

    def assert_exist(self, values):
        files = self.site.list_files()
        assert not set(values) - files, "these files were deleted"
        return files


@contextmanager
def open_album(folder, server, **options):
    """One node, which does not know the place until `site.declare` is called."""
    site = plan_site(folder, server, nodes=1, **options)
    with running(site), garbagetruck.connect_sync(site.cluster.endpoints, timeout=PATIENCE_S) as truck:
        yield Album(site, truck)
