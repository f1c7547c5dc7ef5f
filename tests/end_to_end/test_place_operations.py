"""An operator's day with a place, on three real nodes and a real PostgreSQL (I19)."""

import asyncio
import re
import urllib.request

import asyncpg
import pytest

import garbagetruck
from garbagetruck.cluster.handlers.sql.references.tables import TABLES
from tests.architecture.checkout import ROOT
from tests.cluster_fixtures.local import STEADY, LocalCluster
from tests.support.references import OWNER, create_database, postgres_server
from tests.support.waiting import until
from tests.unit.cli.running import as_printed

pytestmark = pytest.mark.long

FILES = 30
ROOT_HANDLER = '[handlers.uploads]\nkind = "file"\nroots = ["{root}"]\n'


class Site:
    """A place with `FILES` files, each of which has a row."""

    def __init__(self, cluster, database, place, handlers):
        self.cluster, self.database, self.place, self.handlers = cluster, database, place, handlers

    def run(self, line, exits=0, node=""):
        endpoints = self.cluster.nodes[node].api if node else self.cluster.endpoints
        return asyncio.run(as_printed(f"garbagetruck {line} --endpoints {endpoints}", exits)).output

    def until_told(self, words):
        until(lambda: words in self.run("status", None), period_s=0.2)
        return self.run("status --strict", 0 if words == ": healthy," else 1)

    def declare(self, **options):
        self.database.references["photos"].update(options)
        self.handlers.write_text(self.database.handler_toml(self.handlers.parent))

    def accept_edit(self):
        self.until_told("go on: garbagetruck handler accept app")
        return self.run("handler accept app --yes")

    def insert_rows(self):
        self.database.run("INSERT INTO photos (key) SELECT n || '.jpg' FROM generate_series(1, $1::int) n", FILES)

    def migrate(self, before="", after=""):
        async def execute():
            async with self.database.connect(OWNER) as owner:
                await owner.execute(before + self.database.migration + after)

        asyncio.run(execute())

    def count_files(self):
        return len(list(self.place.glob("*.jpg")))

    def metric(self, name):
        """The sum over the nodes."""
        pages = (urllib.request.urlopen(f"http://{each.http}/metrics").read() for each in self.cluster.nodes.values())
        return sum(map(float, re.findall(rf"(?m)^garbagetruck_place_{name}{{.*}} (.*)", b"".join(pages).decode())))


@pytest.fixture(scope="module")
def server():
    with postgres_server() as running:
        yield running


@pytest.fixture
def site(server, tmp_path):
    (handlers := tmp_path / "handlers.toml").write_text("")
    with LocalCluster(tmp_path / "cluster", environ=STEADY, handlers=handlers) as cluster:
        (place := cluster.files / "photos").mkdir()
        photos = {"place": f"{place}/", "prefix": "", "columns": ["photos.key"], "undo_window": "1h", "rows_max": 10}
        made = Site(cluster, asyncio.run(create_database(server, {"photos": photos})), place, handlers)
        for number in range(1, FILES + 1):
            (place / f"{number}.jpg").touch()
        made.insert_rows()
        made.declare()
        until(lambda: f"{place}/" in made.run("handler list"))
        made.until_told(": healthy,")
        made.run("namespace set default --grace-min 0s")
        yield made


def read_statements(page, heading):
    """The SQL that a section of the manual has before and after the migration."""
    section = (ROOT / page).read_text().partition(f"# {heading}\n")[2]
    return section.partition("```sql")[2].partition("```")[0].split("\\i references.sql")


def abandon(site, name):
    (file := site.place / name).touch()
    with garbagetruck.connect_sync(site.cluster.endpoints, timeout=30) as truck:
        truck.release(truck.acquire(name, holder="app", ttl="1h", cleanup=f"file:path={file}"))
    return file


def test_deleted_rows_wait_until_they_are_back_or_approved(site):
    site.database.run("DELETE FROM photos")
    assert "rows_max (10)" in site.until_told(f"the files of {FILES} values")
    assert (site.metric("values_awaiting_approval"), site.metric("blocked")) == (FILES, 0)
    site.insert_rows()
    site.until_told(": healthy,")

    site.database.run("DELETE FROM photos")
    site.until_told(f"the files of {FILES} values")
    site.declare(undo_window="1s")
    assert "handler sql" not in site.until_told("go on: garbagetruck handler accept app")
    for line in (
        "cleanup pause -A",
        "cleanup resume -A --release-brake --reason test --yes",
        "handler accept app --yes",
    ):
        site.run(line)
    follower = next(each for each in site.cluster.nodes if f"leader {each}" not in site.run("status"))
    assert f"dropped {FILES} values" in site.run("handler approve app", exits=2, node=follower)
    assert site.count_files() == FILES
    assert f"Approved {FILES} values" in site.run("handler approve app --yes", node=follower)
    until(lambda: not site.count_files())
    assert "Nothing waits" in site.run("handler approve app --yes")
    site.until_told(": healthy,")
    assert site.metric("files_handed_over_total") == FILES


def test_doubts_are_shown_until_they_end(site):
    site.database.run("ALTER TABLE photos DISABLE TRIGGER USER", role=OWNER)
    assert "handler sql" in site.until_told("degraded, cleanups are held back (place)")
    free, held = abandon(site, "free.png"), abandon(site, "1.jpg")
    assert (site.metric("blocked"), free.exists()) == (1, True)
    site.migrate()
    site.until_told(": healthy,")
    until(lambda: not free.exists() and site.metric("files_held_total") == 1)

    site.migrate("DROP TABLE photos; CREATE TABLE photos (key text, other text);")
    site.until_told("its tables were created again")
    free = abandon(site, "second.png")
    site.insert_rows()
    assert "unchanged" in site.run("handler accept app --yes")
    assert ("its tables were created again" in site.run("status"), free.exists()) == (True, True)
    site.declare(**{"except": ["defaults/"]})
    site.migrate()
    site.accept_edit()
    site.until_told("its tables were created again")
    assert free.exists()
    assert "Ended the wait" in site.run("handler approve app --yes")
    until(lambda: not free.exists())

    site.declare(columns=["photos.key", "avatars.key"])
    site.migrate()
    site.accept_edit()
    site.until_told("or others were declared")
    assert "Ended the wait" in site.run("handler approve app --yes")
    site.until_told(": healthy,")
    assert (held.exists(), site.count_files()) == (True, FILES)


def test_removed_declaration_is_ended_and_can_come_back(site):
    site.handlers.write_text("")
    site.until_told("no node has that declaration")
    waiting = abandon(site, "1.jpg")
    assert "kept 1 resource" in site.run("handler accept app --yes")
    site.until_told(": healthy,")
    site.declare(columns=["photos.key", "avatars.key"])
    site.migrate()
    until(lambda: f"{site.place}/" in site.run("handler list"))
    site.until_told(": healthy,")
    assert waiting.exists()


def test_i20_erasures_wait_for_an_operator_once_their_place_has_ended(site):
    erased, spared = site.place / "1.jpg", site.place / "2.jpg"
    with garbagetruck.connect_sync(site.cluster.endpoints, timeout=30) as truck:

        def assert_waits_for(words):
            for path in (erased, spared):
                with pytest.raises(garbagetruck.NotErased, match=words):
                    truck.erase(path, reason="request 7", timeout=2)

        assert_waits_for("photos.key")
        site.handlers.write_text("")
        site.until_told("no node has that declaration")
        site.run("handler accept app --yes")
        assert_waits_for("its place is no longer declared")
        site.run(f"erase {spared} --cancel --yes")
        truck.resources.unhold(str(erased), "place-ended")
        assert truck.erase(erased, reason="request 7").state == "erased"
        assert not list(truck.resources.list())
    assert (erased.exists(), spared.exists()) == (False, True)


def test_i19_renamed_declaration_keeps_nothing_and_forgets_no_entry(site):
    before, after = read_statements("docs/reference/references.md", "Renaming a declaration")
    assert all(f"UPDATE {each} " in after for each in TABLES)
    site.database.run("DELETE FROM photos WHERE key = '1.jpg'")
    site.database.references = {"pictures": site.database.references["photos"] | {"undo_window": "1s"}}
    site.handlers.write_text(site.database.handler_toml(site.handlers.parent))
    site.until_told("the nodes declare it as handlers.app.references.pictures")
    free, held = abandon(site, "free.png"), abandon(site, "2.jpg")
    site.migrate(before, after)
    assert "Renamed references.photos" in site.run("handler accept app --yes")
    until(lambda: not free.exists() and not (site.place / "1.jpg").exists())
    site.until_told(": healthy,")
    assert (held.exists(), site.count_files()) == (True, FILES - 1)


def test_i19_rows_with_absolute_paths_follow_a_moved_root(server, tmp_path):
    old, new = tmp_path / "srv/uploads", tmp_path / "mnt/uploads"
    (old / "photos").mkdir(parents=True)
    new.parent.mkdir()
    photos = {"place": f"{old}/photos/", "columns": ["photos.key"], "undo_window": "1h", "rows_max": 2}
    database = asyncio.run(create_database(server, {"photos": photos}))
    handlers = tmp_path / "handlers.toml"
    handlers.write_text(ROOT_HANDLER.format(root=old) + database.handler_toml(tmp_path))

    def insert(file):
        database.run("INSERT INTO photos (key) VALUES ($1)", str(file))

    for name in ("a", "b", "c", "d", "dropped"):
        (old / "photos" / name).touch()
        insert(old / "photos" / name)
    database.run("DELETE FROM photos WHERE key LIKE '%/dropped'")
    database.run("INSERT INTO garbagetruck.tombstones VALUES ('photos', $1)", f"{old}/photos/gone", role=OWNER)
    with LocalCluster(tmp_path / "cluster", environ=STEADY, handlers=handlers) as cluster:
        site = Site(cluster, database, new / "photos", handlers)
        site.run("namespace set default --grace-min 0s")
        site.run(f"lease acquire a --ttl 1s --grace 1h --cleanup uploads:path={old}/photos/a")
        site.until_told(": healthy,")
        old.rename(new)
        photos["place"] = f"{new}/photos/"
        handlers.write_text(ROOT_HANDLER.format(root=new) + database.handler_toml(tmp_path))
        with pytest.raises(asyncpg.CheckViolationError, match="garbagetruck docs moving-a-root"):
            site.migrate()
        statements = read_statements("docs/operations/moving-a-root.md", "Rows with absolute paths")
        site.migrate(*(re.sub("/(srv|mnt)/uploads", rf"{tmp_path}\g<0>", each) for each in statements))
        site.until_told("go on: garbagetruck handler accept")
        until(lambda: "STORES_DIFFER" not in site.run("handler accept uploads app --yes", None))
        site.until_told(": healthy,")

        assert database.run("SELECT value FROM garbagetruck.dropped", role=OWNER) == [(f"{new}/photos/dropped",)]
        insert(site.place / "new")
        with pytest.raises(asyncpg.ForeignKeyViolationError):
            insert(site.place / "gone")
        site.run("cleanup now a --reason test --yes")
        database.run("DELETE FROM photos WHERE key LIKE '%/b'")
        database.run("UPDATE garbagetruck.dropped SET dropped_at = dropped_at - interval '1h'", role=OWNER)
        until(lambda: sorted(each.name for each in site.place.iterdir()) == ["a", "c", "d"])
        until(lambda: site.metric("files_held_total") == 1)
