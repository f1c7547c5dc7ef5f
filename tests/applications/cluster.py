"""Runs a real cluster on the declaration that `scan` has written for an application."""

import time
from contextlib import contextmanager
from itertools import takewhile

import garbagetruck
from tests.cluster_fixtures.local import LocalCluster
from tests.support.waiting import until

UNDO_WINDOW = "3s"


class Operator:
    """Watches the cluster's only place, and approves whatever waits there."""

    def __init__(self, truck, folder):
        self._truck = truck
        self._start = f"{folder}/"

    def wait_for_survey(self):
        """Wait for a survey that begins after this call, and return it."""
        began_s = time.monotonic()

        def find_new_survey():
            waited_ms = (time.monotonic() - began_s) * 1_000
            (place,) = self._truck.status().places
            return place.survey and place.survey.age_ms + place.survey.took_ms < waited_ms and place

        place = until(find_new_survey, period_s=0.2)
        if place.needs_approval:
            self._truck.cleanups.approve("app", self._truck.cleanups.approve("app"))
        return place.survey

    def wait_until_settled(self):
        def is_settled():
            standings = self.wait_for_survey().standings
            return not standings.keys() & {"waiting", "excess", "due", "wanted_back"}

        until(is_settled)

    def list_deleted(self):
        """Return every path that the cluster has deleted, even if the file has come back since."""
        with self._truck.session() as session:  # an event that ends the watch
            events = self._truck.watch(from_index=1)
            earlier = takewhile(lambda each: each.session_id != session.id, events)
            return {each.resource.removeprefix(self._start) for each in earlier if each.type == "cleanup_done"}


@contextmanager
def running_cluster(application, declaration):
    """The declaration gets only a short undo window."""
    handlers = application.folder.with_name("accepted.toml")
    handlers.write_text(f'{declaration}\nundo_window = "{UNDO_WINDOW}"\n')
    environ = {"APP_DSN": application.database.reader_url}
    with (
        LocalCluster(application.folder.with_name("cluster"), nodes=1, handlers=handlers, environ=environ) as cluster,
        garbagetruck.connect_sync(cluster.endpoints) as truck,
    ):
        yield Operator(truck, application.folder)
