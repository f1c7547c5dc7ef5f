"""An operator's day with a place, on a real node and a real PostgreSQL (I19)."""

import asyncio
import re
import urllib.request

import asyncpg
import pytest

import garbagetruck
from garbagetruck.cluster.handlers.sql.references.tables import TABLES
from tests.architecture.checkout import ROOT
from tests.cluster_fixtures.local import LocalCluster
from tests.support.references import OWNER, create_database, postgres_server
from tests.support.waiting import until
from tests.unit.cli.running import as_printed

pytestmark = pytest.mark.long

FILES = 30
ROOT_HANDLER = '[handlers.uploads]\nkind = "file"\nroots = ["{root}"]\ntrash = "0s"\n'


class Site:
    """A place with `FILES` files, each of which has a row."""

    def __init__(self, cluster, database, place, handlers):
        self.cluster, self.database, self.place, self.handlers = cluster, database, place, handlers

    def run(self, line, exits=0):
        return asyncio.run(as_printed(f"garbagetruck {line} --endpoints {self.cluster.endpoints}", exits)).output

    def until_told(self, words):
        until(lambda: words in self.run("status", None), period_s=0.2)
        return self.run("status --strict", 0 if words == ": healthy," else 1)

    def declare(self):
        self.handlers.write_text(self.database.handler_toml(self.handlers.parent))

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
    with LocalCluster(tmp_path / "cluster", nodes=1, handlers=handlers) as cluster:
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
    with LocalCluster(tmp_path / "cluster", nodes=1, handlers=handlers) as cluster:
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
