"""`erase` of things that `keep_if` holds, with a real node and PostgreSQL (I20)."""

import asyncio
import secrets
import tomllib

import pytest
import tomlkit

import garbagetruck
from garbagetruck import Cleanup
from garbagetruck.client.records.overview import CleanupSettings
from tests.cluster_fixtures.command_line import Line
from tests.cluster_fixtures.local import LocalCluster
from tests.support.references import CLEANER, HANDLER, create_database, postgres_server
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
    "keep_if": "SELECT 'it is confirmed' FROM uploads WHERE id = :id"
    " AND CASE state WHEN 'broken' THEN CAST(state AS boolean) ELSE state = 'kept' END",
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


class Site:
    """A cluster whose `sql` handler has the statement `upload`."""

    def __init__(self, cluster, database, truck):
        self.cluster, self.run, self.truck = cluster, database.run, truck
        self.line = Line(cluster)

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
    with postgres_server() as server:
        database = asyncio.run(create_database(server, tables=UPLOADS))
        settings = tomllib.loads(database.handler_toml(folder))
        del settings["handlers"][HANDLER]["references"]
        settings["handlers"][HANDLER]["statements"] = {"upload": UPLOAD}
        handlers = folder / "handlers.toml"
        handlers.write_text(tomlkit.dumps(settings))
        with (
            LocalCluster(folder / "cluster", nodes=1, handlers=handlers) as cluster,
            garbagetruck.connect_sync(cluster.endpoints, timeout=30) as truck,
        ):
            truck.namespaces.set(cleanup=CleanupSettings(grace_ms_min=0, silence_wait_ms=0))
            yield Site(cluster, database, truck)


def test_i20_row_that_keep_if_finds_refuses_an_erasure(site):
    path = site.add_upload("kept")
    for thing in path, f"uploads/{path.name}":
        with pytest.raises(garbagetruck.TargetInUse, match=r"nothing was marked.*it is confirmed"):
            site.truck.erase(thing, reason="request 7")
    assert "it is confirmed" in "".join(site.line("erase --dry-run", str(path), exits=5))
    with site.truck.use(path):
        assert not site.explain(path).resource.erasure
    site.run("UPDATE uploads SET state = 'pending' WHERE id = $1", path.name)
    site.erase(path)
    assert not site.run("SELECT FROM uploads WHERE id = $1", path.name)


def test_i20_keep_if_that_cannot_be_asked_refuses_an_erasure(site):
    path = site.add_upload("broken")
    with pytest.raises(garbagetruck.Unavailable, match="nothing was marked"):
        site.truck.erase(path, reason="request 7", timeout=2)
    assert not site.explain(path).resource.erasure


def test_i20_row_that_comes_after_the_mark_delays_an_erasure_and_keeps_nothing(site):
    path = site.add_upload("pending")
    with site.truck.use(path):
        site.mark(path, "lease")
        site.run("UPDATE uploads SET state = 'kept' WHERE id = $1", path.name)
    site.mark(path, "it is confirmed")
    site.cancel(path)
    story = site.explain(path)
    assert (story.resource.state, story.kept) == ("orphaned", False)


def test_dry_run_says_that_a_query_kept_the_file(site):
    path = site.add_upload("kept")
    site.truck.cleanups.now(f"uploads/{path.name}", reason="a test")
    until(lambda: site.explain(path).kept)
    assert "a query kept it" in site.line("erase --dry-run", str(path))[0]


def test_i20_keep_if_between_two_batches_delays_an_erasure(site):
    path = site.add_upload("late", parts=3)
    site.mark(path, "it is confirmed")
    assert len(site.run("SELECT FROM parts WHERE upload = $1", path.name)) == 2
    assert site.explain(path).resource.state != "dead_letter"
    site.run("UPDATE uploads SET state = 'pending' WHERE id = $1", path.name)
    site.erase(path)
    assert not site.run("SELECT FROM parts WHERE upload = $1", path.name)
