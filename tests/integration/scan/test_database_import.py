"""`garbagetruck scan --database --import-file` with a real node."""

import json
from pathlib import Path

import pytest

from garbagetruck.cli.exits import Exit
from garbagetruck.cli.scan.comparison import Comparison
from garbagetruck.cli.scan.databases.looking import DatabaseScan
from tests.integration.scan.applications import PHOTOS, insert, read_classes

IMPORTING = "--database sqlite:app.db --import-file garbage"
MANY = [f"photos/{number}-of-many.jpg" for number in range(30)]


@pytest.fixture(autouse=True)
def _application(site):
    site.plant(*PHOTOS, "photos/lost.jpg")
    insert("photos.key", *PHOTOS)


def list_written():
    return sorted(json.loads(line)["resource"] for line in Path("garbage").read_text().splitlines())


def find_doubts(site, flags=""):
    """Return the names of the guards that refuse the import file, after checking that exactly they override it."""
    doubts = list(json.loads(site.scan(f"{IMPORTING} {flags}", Exit.PRECONDITION).stdout)["doubts"])
    assert not Path("garbage").exists()
    site.scan(" ".join([IMPORTING, flags, *(f"--allow {each}" for each in doubts)]))
    return doubts


def test_import_deletes_only_what_nothing_needs(site):
    site.plant(
        "photos/draft.jpg", "photos/harbour.jpg.100x100.jpg", "photos/linked.jpg", "photos/a.jpg", "photos/b.jpg"
    )
    site.plant("photos/new.jpg", days=1)
    (site.root / "current").symlink_to("photos/linked.jpg")
    insert("drafts.body", '{"text": "<img src=\\"\\/media\\/photos\\/draft.jpg\\">"}')
    site.truck.acquire("a", ttl="20d", cleanup="file:path=photos/a.jpg")
    site.keep("photos/b.jpg")
    before = site.left()
    assert read_classes(site.scan(f"{IMPORTING} --allow lookalike").stdout) == {
        "tracked": ["photos/a.jpg"],
        "kept": ["photos/b.jpg"],
        "referenced": sorted(PHOTOS),
        "derived": ["photos/harbour.jpg.100x100.jpg"],
        "mentioned": ["photos/draft.jpg", "photos/linked.jpg"],
        "young": ["photos/new.jpg"],
        "unexplained": ["photos/lost.jpg"],
        "skipped": ["current: a symbolic link"],
    }
    site.run("resource import garbage")
    site.cluster.advance("2d")
    assert set(before) - set(site.left()) == {"photos/lost.jpg"}


def test_file_stays_if_a_list_or_the_database_needs_it(site):
    site.plant("photos/listed.jpg")
    site.refer("photos/listed.jpg")
    report = site.run(f"scan --folder root --cleanup 'file:path={{path}}' {IMPORTING} --references used").stdout
    assert list_written() == ["photos/lost.jpg"]
    assert "(a list)" in report


def test_thumbnail_stays_with_an_original_that_a_list_or_the_cluster_needs(site):
    site.plant(*(f"photos/{each}{size}.jpg" for each in ("listed", "kept") for size in ("", "-150x150")))
    site.refer("photos/listed.jpg")
    site.keep("photos/kept.jpg")
    site.scan(f"{IMPORTING} --references used")
    assert list_written() == ["photos/lost.jpg"]


@pytest.mark.parametrize(
    ("value", "made"),
    [
        ("photos/sunset.jpg", "photos/sunset.webp"),
        ("https://cdn.example/photos/Sun%20set.JPG?v=2", "photos/sun set.avif"),
        ('{"sizes": ["photos/dawn.jpg", "photos/sunset.jpg"]}', "photos/sunset.jpg.webp"),
        ("https://originals.example/sun+set.png", "photos/sun set-150x150.jpg"),
        ("originals/sunset.3gp", "photos/thumb_sunset.jpg"),
    ],
)
@pytest.mark.parametrize("column", ["photos.key", "uploads.source"])
def test_file_stays_if_its_original_is_named_but_absent(site, column, value, made):
    site.plant(*MANY, made)
    insert("photos.key", *MANY)
    insert(column, value)
    assert read_classes(site.scan(IMPORTING).stdout)["mentioned"] == [made]
    assert list_written() == ["photos/lost.jpg"]


@pytest.mark.parametrize(
    ("column", "value", "garbage"),
    [
        ("photos.key", "photos/sunset.jpg", "photos/sunset_a8Hs7Kd.jpg"),
        ("uploads.title", "sunset.pdf", "photos/sunset.png"),
        ("uploads.source", "in/sunset.png", "photos/sunset-1799999999-4711.png"),
        ("menus.url", "/admin/photos.php", "photos/other.jpg"),
        ("admin_log.object", "photos/sunset.jpg", "photos/sunset-150x150.jpg"),
    ],
)
def test_absent_name_spares_no_upload_of_its_own_and_nothing_from_a_log(site, column, value, garbage):
    site.plant(*MANY, garbage)
    insert("photos.key", *MANY)
    insert(column, value)
    site.scan(IMPORTING)
    assert list_written() == ["photos/lost.jpg", garbage]


def test_absent_names_do_not_show_that_rows_account_for_a_folder(site):
    site.plant(*(f"avatars/{each}.jpg" for each in range(40)))
    insert("posts.url", *(f"https://blog.example/archives/{each}.html" for each in range(25)))
    assert find_doubts(site) == ["majority"]


def test_part_of_a_place_is_unverified_because_originals_may_lie_outside(site):
    site.plant("originals/zebra.jpg", "photos/zebra_200x200.jpg")
    insert("posts.body", 'see <img src="/media/originals/zebra.jpg">')
    assert find_doubts(site, "--prefix photos/") == ["unverified"]


@pytest.mark.parametrize("secret", ["S3cr3t.Pass", "smtp://ann:S3cr3t@mail.example", "https://x/a.jpg?key=S3cr3t"])
def test_value_that_is_no_file_name_is_not_shown(site, secret):
    insert("photos.key", secret, secret)
    result = site.scan(IMPORTING, Exit.PRECONDITION)
    assert "unmatched" in json.loads(result.stdout)["doubts"]
    assert "S3cr3t" not in result.output


def test_page_that_the_web_server_serves_by_itself_is_unverified(site):
    site.plant("photos/index.html")
    site.scan(IMPORTING)
    Path("garbage").unlink()
    (site.root / "photos/index.html").write_text(f"<html>{'<img src=lost.jpg>' * 20}")
    assert find_doubts(site) == ["unverified"]


@pytest.mark.parametrize("index", ["master.m3u8", "photos/mix.m3u", "photos/gallery.html"])
def test_page_that_may_list_an_unexplained_file_is_unverified(site, index):
    site.plant(*MANY, index)
    insert("photos.key", *MANY, index)
    assert find_doubts(site) == ["unverified"]


def test_page_in_another_folder_raises_no_doubt(site):
    site.plant("pages/17/index.html")
    insert("photos.key", "pages/17/index.html")
    site.scan(IMPORTING)
    assert list_written() == ["photos/lost.jpg"]


def test_database_is_read_after_the_cluster_was_asked(site, monkeypatch):
    lease = site.truck.acquire("upload", ttl="20d", cleanup="file:path=photos/upload.jpg")
    site.plant("photos/upload.jpg")
    read_store = Comparison.read_store

    async def finish_upload_first(*arguments, **options):
        insert("photos.key", "photos/upload.jpg")
        site.truck.resources.forget(lease.resource, reason="its row holds it", force=True)
        await read_store(*arguments, **options)

    monkeypatch.setattr(Comparison, "read_store", finish_upload_first)
    site.scan(IMPORTING)
    assert list_written() == ["photos/lost.jpg"]


def test_second_look_spares_a_file_that_was_rewritten_meanwhile(site, monkeypatch):
    site.plant("photos/rewritten.jpg", "photos/deleted.jpg")
    read_databases = DatabaseScan.read_databases

    def change_files_first(*arguments):
        site.plant("photos/rewritten.jpg", days=0)
        (site.root / "photos/deleted.jpg").unlink()
        return read_databases(*arguments)

    monkeypatch.setattr(DatabaseScan, "read_databases", change_files_first)
    found = read_classes(site.scan(IMPORTING).stdout)
    assert (found["young"], found["unexplained"]) == (["photos/rewritten.jpg"], ["photos/lost.jpg"])
    assert list_written() == ["photos/lost.jpg"]


@pytest.mark.parametrize(("column", "value"), [("photos.key", "photos/lost.jpg"), ("drafts.body", "see lost.jpg now")])
def test_file_on_trial_that_a_row_needs_is_reported(site, column, value):
    site.scan(IMPORTING)
    site.run("resource import garbage")
    assert json.loads(site.scan("--database sqlite:app.db").stdout)["on_trial"] == []
    insert(column, value)
    (trial,) = json.loads(site.scan("--database sqlite:app.db").stdout)["on_trial"]
    site.run(trial["command"].removeprefix("garbagetruck "))
    site.cluster.advance("2d")
    assert "photos/lost.jpg" in site.left()


def test_database_that_names_nothing_is_empty(site):
    insert("users.name", "ann", file="other.db")
    assert find_doubts(site, "--database sqlite:other.db") == ["empty"]


def test_large_column_does_not_hide_an_unmatched_one(site):
    papers = [f"papers/{each}.pdf" for each in ("lease", "invoice", "permit")]
    site.plant(*MANY, *papers)
    insert("photos.key", *MANY)
    insert("papers.file", *papers, "papers/absent.pdf")
    assert find_doubts(site) == ["unmatched"]


def test_mentioned_file_is_a_lookalike_and_is_never_written(site):
    insert("drafts.body", "see lost.jpg now")
    assert find_doubts(site) == ["lookalike"]
    assert list_written() == []


def test_guards_of_lists_apply_beside_a_database(site):
    site.refer()
    assert find_doubts(site, "--references used") == ["empty"]


@pytest.mark.parametrize("young", [0, 5])
def test_larger_folder_does_not_hide_one_without_rows(site, young):
    site.plant("avatars/17.jpg")
    site.plant(*(f"avatars/{number}.jpg" for number in range(young)), days=0)
    assert find_doubts(site) == ["majority"]


def test_files_newer_than_all_named_ones_are_unverified(site):
    many = [f"photos/{number}-of-many.jpg" for number in range(30)]
    site.plant(*many)
    insert("photos.key", *many)
    for number in range(19):
        site.plant(f"photos/elsewhere{number}.png", days=20)
    site.scan(IMPORTING)
    Path("garbage").unlink()
    site.plant("photos/one-more.png", days=20)
    assert find_doubts(site) == ["unverified"]


def test_import_file_does_not_replace_the_database(site):
    before = Path("app.db").read_bytes()
    site.scan("--database sqlite:app.db --import-file app.db", Exit.USAGE)
    assert Path("app.db").read_bytes() == before
