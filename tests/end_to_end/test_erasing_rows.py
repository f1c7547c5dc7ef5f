"""`erase` of things that a row or `keep_if` holds, with a real node and PostgreSQL (I19, I20)."""

import asyncio
import secrets
import tomllib
from concurrent.futures import ThreadPoolExecutor

import asyncpg
import pytest
import tomlkit

import garbagetruck
from garbagetruck import Cleanup
from garbagetruck.client.records.overview import CleanupSettings
from tests.cluster_fixtures.command_line import Line
from tests.cluster_fixtures.local import LocalCluster
from tests.support.references import CLEANER, HANDLER, OWNER, TABLES, create_database, postgres_server
from tests.support.waiting import until

UPLOADS = f"""
CREATE TABLE uploads (id text PRIMARY KEY, state text NOT NULL);
CREATE TABLE parts (id bigserial PRIMARY KEY, upload text NOT NULL);
GRANT ALL ON uploads, parts TO {CLEANER};
-- An application that confirms an upload between two batches.
CREATE FUNCTION confirm() RETURNS trigger LANGUAGE plpgsql AS
    $$BEGIN UPDATE uploads SET state = 'kept' WHERE id = OLD.upload AND state = 'late'; RETURN NULL; END$$;
CREATE TRIGGER confirm AFTER DELETE ON parts FOR EACH ROW EXECUTE FUNCTION confirm();
"""
UPLOAD = {
    "parameters": {"id": "text"},
    "target": "uploads/:id",
    "keep_if": "SELECT 'it is confirmed' FROM uploads WHERE id = :id AND state = 'kept'",
    "observe": "SELECT id FROM uploads WHERE id = :id",
    "steps": [
        {
            "sql": "DELETE FROM parts WHERE id IN (SELECT id FROM parts WHERE upload = :id LIMIT 1)",
            "rows_max": 1,
            "batches_max": 100,
        },
        {"sql": "DELETE FROM uploads WHERE id = :id"},
    ],
}
UNFINISHED = (garbagetruck.NotErased, garbagetruck.OutcomeUnknown, garbagetruck.Unavailable)
"""On a busy machine, a short timeout may pass before the answer comes."""
ROW = "a row refers to the file in photos.key"


class Site:
    """A cluster whose root has the place `photos`, with an undo window of a week."""

    def __init__(self, cluster, database, truck):
        self.cluster, self.run, self.truck = cluster, database.run, truck
        self.database = database
        self.line = Line(cluster)
        self.place = cluster.files / "photos"

    def add_photo(self):
        """Return a file that only its row holds."""
        path = self.place / f"100% #{secrets.token_hex(4)} (ü).jpg"
        path.write_text("picture")
        self.insert(path)
        return path

    def add_upload(self, state, parts=0):
        """Return a file that is in its grace, together with a row that `keep_if` asks about."""
        path = self.cluster.files / secrets.token_hex(4)
        cleanups = [Cleanup(HANDLER, id=path.name), Cleanup("file", path=str(path))]
        lease = self.truck.acquire(f"uploads/{path.name}", ttl="1m", grace="1h", cleanup=cleanups)
        self.run("INSERT INTO uploads VALUES ($1, $2)", path.name, state)
        self.run("INSERT INTO parts (upload) SELECT $1 FROM generate_series(1, $2)", path.name, parts)
        path.write_text("upload")
        self.truck.release(lease)
        return path

    def insert(self, path):
        self.run("INSERT INTO photos (key) VALUES ($1)", str(path))

    def delete(self, path):
        self.run("DELETE FROM photos WHERE key = $1", str(path))

    def count_entries(self, path):
        return len(self.run("SELECT FROM garbagetruck.dropped WHERE value = $1", str(path), role=OWNER))

    def mark(self, path, words):
        """Ask for an erasure, until it says that it waits for `words`."""

        def says_so():
            with pytest.raises(UNFINISHED) as raised:
                self.truck.erase(path, reason="request 7", timeout=0.5)
            return raised.type is garbagetruck.NotErased and words in str(raised.value)

        until(says_so)
        assert path.exists()

    def erase(self, path):
        assert self.truck.erase(path, reason="request 7").state == "erased"
        assert not path.exists()

    def cancel(self, path):
        self.line("erase --cancel --yes", str(path))
        assert path.exists()

    def explain(self, path):
        return self.truck.resources.explain(str(path))


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("erasing")
    place = folder / "cluster/files/photos"
    place.mkdir(parents=True)
    references = {"photos": {"place": f"{place}/", "columns": ["photos.key"]}}
    with postgres_server() as server:
        database = asyncio.run(create_database(server, references, tables=TABLES + UPLOADS))
        settings = tomllib.loads(database.handler_toml(folder))
        settings["handlers"][HANDLER]["statements"] = {"upload": UPLOAD}
        handlers = folder / "handlers.toml"
        handlers.write_text(tomlkit.dumps(settings))
        with (
            LocalCluster(folder / "cluster", nodes=1, handlers=handlers) as cluster,
            garbagetruck.connect_sync(cluster.endpoints, timeout=30) as truck,
        ):
            for name in ("default", "other"):
                truck.namespaces.set(name, cleanup=CleanupSettings(grace_ms_min=0, silence_wait_ms=0))
            yield Site(cluster, database, truck)


def test_i20_erasure_waits_for_the_row_and_not_for_its_undo_window(site):
    path = site.add_photo()
    site.mark(path, ROW)
    with pytest.raises(garbagetruck.Gone, match="is being erased"), site.truck.use(path):
        pass
    site.delete(path)
    until(lambda: not path.exists())  # the erasure stands, so nobody repeats it
    site.erase(path)
    assert site.count_entries(path) == 0
    with pytest.raises(asyncpg.ForeignKeyViolationError):
        site.insert(path)


def test_cancellation_leaves_the_file_to_its_row_and_its_undo_window(site):
    path = site.add_photo()
    site.mark(path, ROW)
    site.truck.resources.hold(str(path), reason="lawsuit", hold_id="case")
    site.delete(path)
    (rows,) = site.explain(path).rows
    assert (rows.is_held, "waits for no undo window" in rows.description) == (False, True)
    site.cancel(path)
    site.truck.resources.unhold(str(path), "case")
    story = site.explain(path)
    assert (story.resource, story.kept, story.rows[0].undo_left_ms > 0) == (None, False, True)
    site.insert(path)
    with site.truck.use(path):
        assert path.read_text() == "picture"


@pytest.mark.parametrize("ends_with", ["erasure", pytest.param("cancellation", marks=pytest.mark.long)])
@pytest.mark.parametrize("reader", ["owner", "guest"])
def test_i1_reader_finishes_first(site, reader, ends_with):
    path = site.add_photo()
    with garbagetruck.connect_sync(site.cluster.endpoints, namespace="other", timeout=30) as other:
        with site.truck.use(path) as first:
            ticket = first.hand_over("7d")
        with (other if reader == "guest" else site.truck).use(path) as photo:
            assert photo.lease
            site.delete(path)
            site.mark(path, "it is being read" if reader == "guest" else "protected by 1 lease")
            for truck in (site.truck, other):
                with pytest.raises(garbagetruck.Gone), truck.use(path):
                    pass
            if ends_with == "cancellation":
                site.cancel(path)
            assert path.read_text() == "picture"
    if ends_with == "erasure":
        site.erase(path)
        with pytest.raises(garbagetruck.Gone), site.truck.use(ticket):
            pass
    else:
        with site.truck.use(ticket) as received:
            assert path.exists()
            received.end_ticket()
        until(lambda: site.explain(path).resource is None)
        assert (path.exists(), site.count_entries(path)) == (True, 1)


@pytest.mark.parametrize("ends_with", ["erasure", pytest.param("cancellation", marks=pytest.mark.long)])
def test_i20_first_reader_of_another_namespace_only_delays_an_erasure(site, ends_with):
    path = site.add_photo()
    with (
        garbagetruck.connect_sync(site.cluster.endpoints, namespace="other", timeout=30) as other,
        other.use(path),
    ):
        site.delete(path)
        with pytest.raises(garbagetruck.GarbageTruckError, match="belongs to another namespace"):
            other.erase(path, reason="not its file", timeout=5)
        site.mark(path, "it is being read")
        if ends_with == "cancellation":
            site.cancel(path)
            with site.truck.use(path) as photo:
                assert photo.lease
    if ends_with == "erasure":
        site.erase(path)
    else:
        until(lambda: site.explain(path).resource is None)
        assert (path.exists(), site.count_entries(path)) == (True, 1)


def test_dry_run_names_the_row_and_no_undo_window(site):
    path = site.add_photo()
    assert "photos.key" in "".join(site.line("erase --reason test --dry-run", str(path)))
    site.delete(path)
    assert "wait" not in "".join(site.line("erase --reason test --dry-run", str(path)))
    assert (path.exists(), site.count_entries(path), site.explain(path).resource) == (True, 1, None)


def test_i14_kept_file_that_a_row_holds(site):
    with site.truck.temp_file(site.place) as photo:
        site.insert(photo.path)
        photo.keep()
    site.mark(photo.path, ROW)
    site.cancel(photo.path)
    assert site.explain(photo.path).kept
    site.delete(photo.path)
    site.erase(photo.path)
    assert (site.explain(photo.path).kept, site.count_entries(photo.path)) == (False, 0)


def test_i20_keep_if_delays_an_erasure_and_keeps_nothing(site):
    path = site.add_upload("kept")
    site.mark(path, "it is confirmed")
    site.cancel(path)
    story = site.explain(path)
    assert (story.resource.state, story.kept) == ("orphaned", False)
    site.mark(path, "it is confirmed")
    site.run("UPDATE uploads SET state = 'pending' WHERE id = $1", path.name)
    site.erase(path)
    assert not site.run("SELECT FROM uploads WHERE id = $1", path.name)


def test_i20_keep_if_between_two_batches_delays_an_erasure(site):
    path = site.add_upload("late", parts=3)
    site.mark(path, "it is confirmed")
    assert len(site.run("SELECT FROM parts WHERE upload = $1", path.name)) == 2
    assert site.explain(path).resource.state != "dead_letter"
    site.run("UPDATE uploads SET state = 'pending' WHERE id = $1", path.name)
    site.erase(path)
    assert not site.run("SELECT FROM parts WHERE upload = $1", path.name)


@pytest.mark.long
def test_i19_erasures_race_with_undos(site):
    """Either the row is back and has its file, or the file is erased and the undo has failed."""

    def erase(path):
        try:
            return site.truck.erase(path, reason="race", timeout=3).state == "erased"
        except garbagetruck.NotErased:
            return False

    def undo(path, delay_s):
        try:
            site.run("INSERT INTO photos (key) SELECT $1 FROM pg_sleep($2)", str(path), delay_s)
        except asyncpg.ForeignKeyViolationError:
            return False
        return True

    outcomes = []
    with ThreadPoolExecutor(20) as pool:
        for _ in range(3):
            paths = [site.add_photo() for _ in range(10)]
            for path in paths:
                site.delete(path)
            races = [
                (pool.submit(undo, path, at**3 / 1_000), pool.submit(erase, path)) for at, path in enumerate(paths)
            ]
            for path, (undoing, erasing) in zip(paths, races, strict=True):
                outcomes.append(undoing.result())
                if undoing.result():
                    assert (erasing.result(), path.exists()) == (False, True)
                    site.delete(path)
                site.erase(path)
    print(f"the undo won {sum(outcomes)} of {len(outcomes)} races")
    assert set(outcomes) == {False, True}
