"""A cluster of real nodes, an application's database, and a place whose files the rows of that database hold."""

import shutil
import signal
import uuid
from contextlib import contextmanager

import tomlkit

import garbagetruck
from garbagetruck.client import CleanupSettings
from tests.cluster_fixtures.command_line import Line
from tests.cluster_fixtures.local import PATIENCE_S, LocalCluster
from tests.support.references import CLEANER, OWNER
from tests.support.waiting import until

GRACE_S = 1
SLOW_S = 300.0
"""How long several surveys may take. They have the lowest priority, so a busy machine leaves little to them."""
INSERT = "INSERT INTO photos (key) SELECT unnest($1::text[])"
DELETE = "DELETE FROM photos WHERE key = ANY ($1)"


def draw_name():
    return f"{uuid.uuid4().hex}.jpg"


class Site:
    """A file's content is its name, unless a test writes another. `options` are added to the declaration."""

    def __init__(self, folder, media, database, *, nodes=1, environ=frozendict(), **options):
        self.media = media
        self.database = database
        self._handlers = folder.with_suffix(".toml")
        self._declaration = {"place": media.place, "columns": ["photos.key"], "undo_window": "2s"} | options
        self._handlers.write_text(tomlkit.dumps({"handlers": {"media": media.handler}}))
        self.cluster = LocalCluster(folder, nodes=nodes, environ=environ, handlers=self._handlers)
        self.truck = None
        self.line = None

    def declare(self, **changes):
        """The nodes read their handlers again when the file changes."""
        secret = self._handlers.with_suffix(".dsn")
        secret.write_text(self.database.dsn())
        secret.chmod(0o600)
        app = {"kind": "sql", "dsn": {"file": str(secret)}, "references": {"photos": self._declaration | changes}}
        self._handlers.write_text(tomlkit.dumps({"handlers": {"media": self.media.handler, "app": app}}))
        return self

    @contextmanager
    def running(self):
        with self.cluster, garbagetruck.connect_sync(self.cluster.endpoints, timeout=PATIENCE_S) as self.truck:
            self.line = Line(self.cluster)
            self.truck.namespaces.set(cleanup=CleanupSettings(grace_ms_min=GRACE_S * 1_000))
            yield self

    # -- The application ----------------------------------------------------------------------------------------------

    def write(self, count):
        names = [draw_name() for _ in range(count)]
        for name in names:
            self.media.write(name, name.encode())
        return names

    def upload(self, count):
        names = self.write(count)
        self.insert(names)
        return names

    def insert(self, names):
        self.database.run(INSERT, names)

    def drop(self, names):
        self.database.run(DELETE, names)

    # -- The operator -------------------------------------------------------------------------------------------------

    def approve(self):
        until(lambda: self.read_place().needs_approval, SLOW_S)
        self.line("handler approve app --yes")

    def restore(self, backup):
        """Lose the only node, restore it, and lift every safeguard of a restore."""
        node = self.cluster.nodes["n1"]
        self.cluster.signal("n1", signal.SIGKILL)
        shutil.rmtree(node.data_dir)
        self.line("snapshot restore --yes --from", str(backup), "--config", str(node.config))
        self.cluster.serve("n1")
        until(lambda: self.truck.status().incarnation == 2)
        self.line("cleanup resume --all-namespaces --yes")
        self.line("cleanup resume --all-namespaces --end-wait --yes --reason", "nothing was kept")

    @contextmanager
    def without_surveys(self):
        """Let every survey fail during the block, so that none writes the record."""
        self.database.run(f"REVOKE SELECT ON photos FROM {CLEANER}", role=OWNER)
        until(lambda: "photos" in self.read_place().blocked_because, SLOW_S)
        yield
        self.database.run(f"GRANT SELECT ON photos TO {CLEANER}", role=OWNER)

    # -- Waiting ------------------------------------------------------------------------------------------------------

    def read_place(self):
        return until(lambda: next((place for each in self.truck.handlers() for place in each.places), None))

    def count(self, standing):
        survey = self.read_place().survey
        return survey.standings[standing].files if survey and standing in survey.standings else 0

    def until_surveyed(self):
        """Wait for a survey that begins after this call. The first one that ends may have begun before."""
        surveys = SurveyCounter()
        until(lambda: surveys.note(self.read_place()) >= 2, SLOW_S)

    def until_gone(self, names, *, sparing=()):
        """Fail at once if a file of `sparing` goes."""

        def are_gone():
            present = self.media.list_names()
            assert present >= set(sparing), f"these were deleted: {set(sparing) - present}"
            return present.isdisjoint(names)

        until(are_gone, SLOW_S)

    def until_whole(self, names):
        until(lambda: self.media.list_names() >= set(names), SLOW_S)
        assert [self.media.read(each).decode() for each in names] == list(names)

    def delete_through_rows(self, names, *, sparing=()):
        """Drop the rows once a survey has seen them, and wait until their files have gone."""
        self.until_surveyed()
        self.drop(names)
        self.until_gone(names, sparing=sparing)


class SurveyCounter:
    """Counts the surveys that it sees end, by the fall of their age. It misses those between two looks.

    The age also falls if another node answers, whose clock is a little behind. So the duration must differ, too.
    """

    def __init__(self):
        self.count = 0
        self.looks = 0
        self._last = None

    def note(self, place):
        self.looks += 1
        survey = place.survey
        if survey and self._last:
            self.count += survey.age_ms < self._last.age_ms and survey.took_ms != self._last.took_ms
        self._last = survey or self._last
        return self.count
