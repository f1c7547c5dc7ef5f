"""An operator's day with a place, on real nodes, with SQLite and a folder (I19)."""

from contextlib import contextmanager

import pytest
import tomlkit

from tests.cluster_fixtures.command_line import Line
from tests.cluster_fixtures.local import LocalCluster
from tests.support.references import Site
from tests.support.waiting import until

pytestmark = pytest.mark.long


def configure(site, name="media", **options):
    tables = site.handlers(undo_window="1s", **options)
    tables["app"]["references"] = {name: tables["app"]["references"]["media"]}
    file = site.database.with_name("handlers.toml")
    file.write_text(tomlkit.dumps({"handlers": {"uploads": tables["file"], "app": tables["app"]}}))
    return file


@contextmanager
def serving(site, folder):
    with LocalCluster(folder, nodes=1, handlers=configure(site)) as cluster:
        line = Line(cluster)
        line("namespace set default --grace-min 0s")
        yield line


def until_told(line, words):
    until(lambda: words in " ".join("".join(line("status", exits=None)).split()), period_s=0.2)


def until_named(line, file):
    def is_named():
        return "a row refers to it in" in line("resource explain", str(file), exits=None)[0]

    until(is_named, period_s=0.2)


def assert_follows_its_row(site, line):
    file = site.upload()
    until_named(line, file)
    site.drop(file)
    until(lambda: not file.exists())


def test_i19_renamed_declaration_goes_on_with_its_place(tmp_path):
    site = Site(tmp_path)
    photo = site.upload()
    with serving(site, tmp_path / "cluster") as line:
        until_named(line, photo)
        configure(site, "pictures")
        until_told(line, "only the rows of handlers.app.references.pictures")
        (ended,) = line.json("handler accept app --yes")["handlers"][0]["ended"]
        assert (ended["name"], ended["kept"]) == ("media", 0)
        assert_follows_its_row(site, line)
    assert photo.exists()


def test_i19_place_follows_a_moved_root(tmp_path):
    site = Site(tmp_path)
    photo = site.upload()
    with serving(site, tmp_path / "cluster") as line:
        until_named(line, photo)
        site.root = site.root.rename(tmp_path / "moved")
        site.media = site.root / "media"
        configure(site)
        until_told(line, "garbagetruck handler accept")
        until(lambda: "STORES_DIFFER" not in "".join(line("handler accept uploads app --yes", exits=None)))
        assert_follows_its_row(site, line)
    assert (site.media / photo.name).exists()


def test_i19_place_of_another_cluster_is_taken_over_only_on_purpose(tmp_path):
    site = Site(tmp_path)
    photo = site.upload()
    mark = site.media / ".garbagetruck-owner"
    mark.write_text('{"founding": "0123456789abcdef", "cluster_id": "production", "incarnation": 1}')
    with serving(site, tmp_path / "cluster") as line:
        until_told(line, "'production'")
        site.drop(photo)
        assert "'production'" in "".join(line("erase --reason x --yes --timeout 8s", str(photo), exits=None))

        configure(site, rows_max=7)
        until_told(line, "is disabled")
        assert not line.json("handler accept app --yes")["handlers"][0]["taken_over"]
        until(lambda: not any(each["disabled_because"] for each in line.json("handler list")["handlers"]))
        assert "production" in mark.read_text()

        assert "'production'" in "".join(line("handler accept app --yes"))
        assert_follows_its_row(site, line)
    assert (photo.exists(), "production" in mark.read_text()) == (True, False)
