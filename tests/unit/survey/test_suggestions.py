"""Derived files are spared, and no suggestion frees a file that is in use."""

import json
from contextlib import ExitStack, closing
from hashlib import sha256

import pytest

from garbagetruck.survey.rules.columns import Column
from garbagetruck.survey.rules.tables import is_history, is_log
from tests.unit.survey.scanned import Scanned, open_sqlite_with
from tests.unit.survey.thumbnails import GONE, PATTERNS, USED, WORDS, derive


@pytest.fixture
def scan(tmp_path):
    with ExitStack() as stack:

        def take(paths, values, **options):
            database = stack.enter_context(closing(open_sqlite_with(tmp_path / "app.db", values)))
            return Scanned(paths, database, **options)

        yield take


# -- derived files -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("pattern", PATTERNS)
def test_single_derived_file_is_spared(scan, pattern):
    [thumbnail] = derive(pattern, USED[:1])
    scanned = scan([*USED, *GONE, thumbnail, *derive(pattern, GONE)], {"photos.path": USED})
    assert scanned.derived == {thumbnail}
    assert scanned.query is None


@pytest.mark.parametrize(
    "name",
    ["01/amber_Ab3dE9x.jpg", "01/amber-1.jpg", "01/amber (2).jpg", "02/amber.jpg", "01/amber.png.80x80.png"],
)
def test_second_upload_of_a_name_is_not_derived(scan, name):
    assert scan([*USED, f"photos/2026/{name}"], {"photos.path": USED}).derived == set()


@pytest.mark.parametrize("index", ["master.m3u8", "index.HTML"])
@pytest.mark.parametrize("folder", ["media/{}", "{}0123456789abcdef"])
def test_playlist_or_page_keeps_the_files_beside_and_below_it(scan, index, folder):
    used = [*USED, *(f"{folder.format(each)}/{index}" for each in (17, 18, 19))]
    listed = {f"{folder.format(each)}/{name}" for each in (17, 18) for name in ("seg0.ts", "720p/seg0.ts")}
    scanned = scan(sorted([*used, *listed, f"{folder.format(20)}/seg0.ts"]), {"media.path": used})
    assert scanned.derived <= listed
    assert (
        scanned.derived
        >= {each.path for each, by in zip(scanned.files, scanned.look.mentions, strict=True) if not by} & listed
    )
    assert scanned.list_going().isdisjoint(listed)


def test_page_among_many_uploads_keeps_none_of_their_kind(scan):
    used = [*derive("up/{name}", USED), "up/page.html"]
    assert scan([*used, "up/lost.jpg", "up/style.css"], {"media.path": used}).derived == {"up/style.css"}


def test_cache_that_repeats_the_path_as_a_folder_is_derived(scan):
    def cache(paths):
        return {f"CACHE/images/{each.removesuffix('.jpg')}/{sha256(each.encode()).hexdigest()}.jpg" for each in paths}

    scanned = scan(sorted([*USED, *GONE, *cache(USED + GONE)]), {"photos.path": USED})
    assert (scanned.derived, scanned.list_going()) == (cache(USED), set(GONE))


def test_size_in_a_post_keeps_its_original_and_the_other_sizes(scan):
    shown, *others = (GONE[0].replace(".", f"{size}.") for size in ("-300x200", "-150x150", ""))
    scanned = scan([*USED, GONE[1], shown, *others], {"photos.path": USED, "posts.body": [f"<img src='/{shown}'>"]})
    assert scanned.derived == set(others)
    assert scanned.list_going().isdisjoint(others)


def test_folder_is_not_derived_from_a_file_of_its_name(scan):
    used = [*USED, "photos.jpg"]
    assert scan([*used, *GONE], {"photos.path": used}).derived == set()


def test_variants_of_one_size_are_not_derived_from_each_other(scan):
    keys = [sha256(each.encode()).hexdigest()[:28] for each in WORDS]
    paths = {key: [f"{key[:2]}/{key[2:4]}/{key}", f"va/ri/variants/{key}/{sha256().hexdigest()}"] for key in keys}
    scanned = scan([each for own in paths.values() for each in own], {"blobs.key": keys[1:]})
    assert (scanned.derived, scanned.list_going()) == (set(), set(paths[keys[0]]))


def test_uploaded_names_are_not_declared_for_copies_of_named_files(scan):
    names = [f"{each}_in_the_morning_light.jpg" for each in WORDS]
    used, copies = ([f"{folder}/{each}" for each in names] for folder in ("up", "up/small"))
    scanned = scan(used + copies, {"images.path": used, "images.name": names})
    assert ([each.label for each in scanned.look.columns], scanned.derived) == (["images.path"], set(copies))


# -- query -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("pattern", [*PATTERNS, "cache/small/{month}/{name}", "cache/small/{path}"])
@pytest.mark.parametrize("start", ["", "https://example.org/media/"])
def test_query_keeps_derived_files_and_frees_the_others(scan, pattern, start):
    garbage = {*GONE, *derive(pattern, GONE)}
    values = [*(start + each for each in USED), "", None]
    scanned = scan(sorted([*USED, *derive(pattern, USED), *garbage]), {"photos.path": values})
    assert scanned.query.keeps == (12, 120)
    assert scanned.list_going() == garbage
    assert scanned.unnamed.frees == (4, 40)
    assert len(scanned.list_going(query="") - garbage) == scanned.unnamed.needs_query.files


def test_query_splits_an_id_into_shards(scan):
    names = [f"{sha256(each.encode()).hexdigest()[:20]}.jpg" for each in WORDS]
    paths = [[f"store/{each}", f"small/{each[:2]}/{each[2:4]}/{each[:20]}-s.webp"] for each in names]
    scanned = scan([each for own in paths for each in own], {"photos.name": names[1:]})
    assert (scanned.query.keeps.files, scanned.list_going()) == (11, set(paths[0]))


def test_query_for_a_stem_names_no_other_upload(scan):
    other = "photos/2026/01/amber-1.jpg"
    scanned = scan([*USED, *derive("{folder}/{stem}-150x150.jpg", USED), other], {"photos.path": USED})
    assert scanned.list_going() == {other}


def test_value_that_ends_in_a_star_stands_for_no_other_file(scan):
    scanned = scan(
        [*USED, *derive("cache/small/{month}/{name}", USED + GONE)], {"photos.path": [*USED, "photos/2026/01/*"]}
    )
    assert scanned.query.keeps.files == 12


@pytest.mark.parametrize(
    "draft",
    [{"historical_photos.path": GONE[:1]}, {"revisions.content": ["<xml/>", json.dumps([{"fields": {"a": GONE[0]}}])]}],
)
def test_thumbnail_stays_with_an_original_in_a_draft(scan, draft):
    scanned = scan([*USED, *GONE, *derive("{path}.webp", USED + GONE)], {"photos.path": USED} | draft)
    assert scanned.list_going() == {GONE[1], f"{GONE[1]}.webp"}


def test_query_reads_a_history_that_has_no_dropped_file_yet(scan):
    scanned = scan([*USED, *derive("{path}.webp", USED)], {"photos.path": USED, "photos_history.path": USED})
    assert '"photos_history"' in scanned.query.sql


def test_no_folder_is_suggested_in_which_a_thumbnail_in_use_would_go(scan):
    values = {"photos.path": USED, "posts.body": [f"Look at <img src='/media/{GONE[0]}'>"]}
    assert scan([*USED, *GONE, *derive("{path}.webp", USED + GONE)], values).unnamed is None


def test_title_of_another_upload_keeps_no_thumbnail(scan):
    scanned = scan(
        [*USED, *GONE, *derive("{path}.webp", USED + GONE)], {"photos.path": USED, "photos.title": ["marsh.jpg"]}
    )
    assert scanned.list_going() == {GONE[1], *derive("{path}.webp", GONE)}


# -- ignore ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "table",
    ["django_admin_log", "ActivityLog", "wagtailcore_pagelogentry", "easy_thumbnails_source", "pg_search_documents"],
)
def test_logs_caches_and_indexes_are_recognized(table):
    assert is_log(Column("", "", table, "text"))


@pytest.mark.parametrize(
    "table",
    ["change_log", "changelog", "revision_log", "AuditLog", "draft_cache", "edit_log", "undo_log", "version_index"],
)
def test_log_of_changes_is_a_history(table):
    column = Column("", "", table, "text")
    assert (is_history(column), is_log(column)) == (True, False)


@pytest.mark.parametrize(
    "table", ["blog", "catalog", "logos", "login", "django_session", "jobs", "outbox", "geocaches"]
)
def test_other_tables_are_no_logs(table):
    assert not is_log(Column("", "", table, "text"))


def test_ignore_has_every_log_that_spares_a_file(scan):
    lines = [f"GET /{each}" for each in (GONE[0], USED[0])]
    logs = {"access_log.line": lines[:1], "page_cache.html": lines, "mail_log.line": ["sent"]}
    scanned = scan(USED + GONE, {"photos.path": USED} | logs)
    assert (scanned.ignore.patterns, scanned.ignore.frees) == (["access_log", "page_cache"], (1, 10))
    assert scanned.list_going() == set(GONE)
    assert (scanned.list_going(ignore=[]), scanned.unnamed.frees_without_ignore) == ({GONE[1]}, (1, 10))


@pytest.mark.parametrize("label", ["change_log.text", "event_log.old_value", "drafts.body", "sessions.form"])
def test_nothing_is_ignored_from_which_a_row_can_come_back(scan, label):
    scanned = scan(USED + GONE, {"photos.path": USED, label: [f"had {GONE[0]} and {USED[0]}"]})
    assert (scanned.ignore, scanned.list_going()) == (None, {GONE[1]})


@pytest.mark.parametrize("value", ["{}", "<p>We saw <img src='/{}'></p>"])
def test_table_that_is_only_called_a_log_keeps_its_own_files(scan, value):
    values = {"photos.path": USED, "maintenance_log.photo": list(map(value.format, GONE))}
    scanned = scan([*USED, *GONE, *derive("{path}.webp", USED + GONE)], values)
    assert (scanned.ignore, scanned.list_going()) == (None, set())


def test_glob_signs_in_a_name_cover_no_other_table(scan):
    values = {"*log.line": [f"had {GONE[0]} and {USED[0]}"], "change_log.line": [f"had {GONE[1]}"]}
    assert scan(USED + GONE, values | {"photos.path": USED}).list_going() == {GONE[0]}


def test_cache_that_names_the_originals_too_is_not_declared(scan):
    cached = [f"cache/{sha256(each.encode()).hexdigest()}.jpg" for each in USED]
    scanned = scan(USED + GONE + cached, {"photos.path": USED, "thumbnail_kvstore.value": USED + GONE + cached})
    assert [each.label for each in scanned.look.columns] == ["photos.path"]
    assert scanned.list_going().isdisjoint(cached)


def test_declared_table_is_not_ignored(scan):
    assert scan(USED + GONE, {"travel_log.photo": USED, "travel_log.text": [f"had {GONE[0]}"]}).ignore is None


# -- unnamed -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "foreign",
    [
        ["photos/avatars/17.jpg"],
        ["photos/cache2/ab/cd/0123456789abcdef.jpg"],
        ["photos/17/avatar.png"],
        [f"photos/2026/03/scan{each}.tif" for each in range(13)],
    ],
)
def test_no_folder_is_suggested_that_contains_a_foreign_one(scan, foreign):
    used = USED + derive("{folder}/{stem}wood.jpg", USED)
    assert scan(used + GONE + foreign, {"photos.path": used}).list_going().isdisjoint(foreign)


def test_short_name_is_a_shard_only_among_its_like(scan):
    used = derive("up/{name}", USED)
    assert scan([*used, "up/gone.jpg", "qr/17.png"], {"photos.path": used}).list_going() == {"up/gone.jpg"}


def test_folder_beside_a_foreign_one_is_suggested(scan):
    assert scan([*USED, *GONE, "avatars/17.jpg", "robots.txt"], {"photos.path": USED}).folders == ["photos/"]


def test_no_folder_is_suggested_of_which_rows_name_a_minority(scan):
    assert scan(USED, {"photos.path": USED[:5]}).unnamed is None


def test_no_folder_is_suggested_whose_files_only_an_undeclared_column_holds(scan):
    used = [f"videos/{each}/film.mp4" for each in range(100, 120)]
    scanned = scan(
        [*used, "videos/200/part.ts", "videos/201/gone.mp4"], {"films.path": used, "jobs.folder": ["videos/200"]}
    )
    assert scanned.unnamed is None


def test_file_that_is_named_like_a_title_blocks_no_folder(scan):
    gone = ["photos/2026/01/minutes_of_the_board.jpg", "photos/2026/01/minutes_of_the_board.jpg.webp"]
    values = {"photos.path": USED, "photos.title": ["Minutes of the board"]}
    assert scan([*USED, *derive("{path}.webp", USED), *gone], values).list_going() == set(gone)


def test_folder_named_like_the_whole_place_is_only_that_folder(scan):
    used = derive("*/{name}", USED)
    assert scan([*used, "*/gone.jpg", "other/a.jpg"], {"photos.path": used}).list_going() == {"*/gone.jpg"}


def test_young_files_are_not_counted(scan):
    assert scan(USED + GONE, {"photos.path": USED}, young_after_s=-1).unnamed.frees == (0, 0)


def test_family_of_which_every_file_would_go_is_pointed_out(scan):
    invoices = [f"photos/2026/01/invoice-{each}.pdf" for each in range(100, 110)]
    assert scan(USED + invoices, {"photos.path": USED}).unnamed.strangers == [(10, invoices[0])]
