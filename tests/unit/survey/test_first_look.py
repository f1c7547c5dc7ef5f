"""A first look finds the columns that name files, and leaves no file unexplained that the database may need."""

import pytest

from garbagetruck.survey.first_look import take_first_look
from tests.unit.survey.places import Rows, list_files

PHOTOS = [f"photos/2026/{each:02}/IMG_{each}.jpg" for each in range(1, 13)]
UUID = "3f2a9c0d-5e7b-41c8-a6d2-f0e1b3c4d5e6"


def look_at(paths, *databases):
    return take_first_look(list_files(*paths), [Rows(each, title=str(at)) for at, each in enumerate(databases)])


def choose(paths, values):
    return [each.label for each in look_at(paths, values).columns]


def find_mention(path, values, others=PHOTOS):
    column = look_at([path, *others], {"photos.key": others} | values).mentions[0]
    return column and column.label


def test_column_of_paths_is_chosen_over_that_of_uploaded_names():
    names = [each.rpartition("/")[2] for each in PHOTOS]
    assert choose(PHOTOS, {"photos.name": names, "photos.key": PHOTOS}) == ["photos.key"]
    assert choose(PHOTOS, {"photos.name": names}) == ["photos.name"]


def test_column_with_a_single_path_is_chosen():
    values = {"photos.key": PHOTOS[1:], "sites.logo": PHOTOS[:1], "settings.value": [PHOTOS[1], "on", "off", "blue"]}
    assert choose(PHOTOS, values) == ["photos.key", "sites.logo"]


def test_column_of_uploaded_names_is_not_chosen_for_a_few_namesakes():
    theme = ["logo.png", "banner.png", "favicon.png"]
    names = [*theme, *(f"scan {each}.pdf" for each in range(50))]
    paths = [*PHOTOS, *(f"theme/{each}" for each in theme)]
    assert choose(paths, {"photos.key": PHOTOS, "photos.name": names}) == ["photos.key"]


@pytest.mark.parametrize("label", ["historicalphoto.key", "admin_log.object"])
def test_history_or_log_is_chosen_only_if_no_other_table_names_the_folder(label):
    assert choose(PHOTOS, {"photos.key": PHOTOS[:6], label: PHOTOS}) == ["photos.key"]
    assert choose(PHOTOS, {label: PHOTOS}) == [label]


def test_every_database_is_asked():
    look = look_at([*PHOTOS, "a.jpg", "b.jpg"], {"photos.key": PHOTOS}, {"pages.body": ["see a.jpg"]}, {"t.c": []})
    assert [each and each.database for each in look.mentions[-2:]] == ["1", None]
    assert look.has_text == {"0": True, "1": True, "2": False}


def test_log_is_given_only_if_nothing_else_mentions_the_file():
    log = {"admin_log.object": ["photos/old.jpg"]}
    assert find_mention("photos/old.jpg", log) == "admin_log.object"
    assert find_mention("photos/old.jpg", log | {"revisions.body": ["see old.jpg"]}) == "revisions.body"


@pytest.mark.parametrize(
    ("path", "value"),
    [
        ("videos/17/a.ts", "/srv/media/videos/17/"),
        ("17/a.ts", "videos/17"),
        ("job-42/out/a.ts", "job-42"),
        (f"packages/{UUID}/app.js", UUID),
    ],
)
def test_row_that_names_a_folder_mentions_its_files(path, value):
    assert find_mention(path, {"jobs.folder": [value, "other"]}) == "jobs.folder"


@pytest.mark.parametrize("folder", ["productImages", "uploads_2024q1", "profilephotographs"])
def test_folder_of_words_is_no_id(folder):
    assert not find_mention(f"{folder}/lost.jpg", {}, [f"{folder}/{each}.jpg" for each in "abc"])


@pytest.mark.parametrize("word", ["kqzmwhx4rtbnpla", "4kqzmwhxrtbn"])
def test_folder_with_a_digit_among_its_letters_is_an_id(word):
    assert find_mention(f"books/{word}/p1.jpg", {"posts.body": [f"read it at /viewer?book={word} now"]})


def test_column_of_two_base_names_is_chosen_if_both_fit():
    paths = ["up/a.jpg", "up/b.jpg", "up/c.jpg"]
    assert choose(paths, {"photos.name": ["a.jpg", "b.jpg"], "notes.title": ["c.jpg", "other"]}) == ["photos.name"]


def test_plain_word_or_year_names_no_folder():
    assert not find_mention("photos/a.jpg", {"settings.value": ["photos", "photos/"]})
    assert not find_mention("2026/a.jpg", {"settings.value": ["2026"]})


def test_id_of_many_files_mentions_them_unless_it_is_their_owners():
    others = [f"{UUID}/{each}.jpg" for each in range(20)]
    assert not find_mention(f"users/{UUID}/lost.jpg", {"users.id": [UUID]}, [f"users/{each}" for each in others])
    assert all(look_at([f"videos/{each}" for each in others], {"videos.id": [UUID]}).mentions)


def test_id_of_a_row_mentions_its_many_files_although_one_is_named():
    paths = [f"d/{UUID}/doc.pdf", *(f"d/{UUID}/page-{each}.png" for each in range(20))]
    assert all(look_at(paths, {"docs.path": paths[:1]}).mentions[1:])


def test_id_is_no_owners_if_rows_name_only_half_of_its_files():
    paths = [f"d/{UUID}/page-{each}.{kind}" for kind in ("png", "txt") for each in range(8)]
    assert all(look_at(paths, {"pages.path": paths[:8]}).mentions[8:])


def test_database_is_read_once_if_it_names_every_file():
    rows = Rows({"photos.key": PHOTOS})
    assert all(map(take_first_look(list_files(*PHOTOS), [rows]).is_named, range(len(PHOTOS))))
    assert rows.readings == 1
