"""Naming is exact: what might fit a file by chance only holds it (I19)."""

import json
import random

import pytest

from garbagetruck.survey.errors import SurveyError
from garbagetruck.survey.rules import claims, matching
from garbagetruck.survey.rules.naming import collect_names
from garbagetruck.survey.rules.query import HELD, match_query
from tests.unit.survey.places import Rows, encode, list_files

UUID = "3f2a9c0d-5e7b-41c8-a6d2-f0e1b3c4d5e6"
HEX = UUID.replace("-", "")


def collect(paths, *values):
    rows = Rows({"photos.key": values})
    [names] = collect_names(list_files(*paths), rows.read(rows.list_columns())).values()
    return names


def judge(paths, *values):
    """Return the named paths, and those that are only held."""
    claimed = [(path, claim) for path, claim in zip(paths, collect(paths, *values).claims, strict=False) if claim]
    named = {path for path, claim in claimed if claims.is_naming(claim)}
    return named, {path for path, _ in claimed} - named


@pytest.mark.parametrize(
    ("path", "value"),
    [
        ("up/a.jpg", "up/a.jpg"),
        ("up/a.jpg", "./up/a.jpg"),
        ("up/a.jpg", "a.jpg"),
        ("public/up/a.jpg", "/up/a.jpg"),
        ("up/a.jpg", "https://cdn.example/media/up/a.jpg?signature=x/y#top"),
        ("up/a b.jpg", "/media/up/a%20b.jpg"),
        ("up/a.jpg", r"C:\media\up\a.jpg"),
        ("up/what?.jpg", "up/what?.jpg"),
        ("up/cafe\u0301.jpg", "up/café.jpg"),
        ("[draft] a.jpg", "[draft] a.jpg"),
        ("up/é.jpg", json.dumps({"sizes": [{"url": "/up/é.jpg"}]}).replace("/", "\\/")),
        ("up/a.jpg", '"up/a.jpg"'),
        ("up/a.jpg", '{"up/b c.jpg",up/a.jpg,NULL}'),
        (f"scans/{HEX}.pdf", UUID),
        (f"packages/{UUID}/js/app.js", HEX),
        (f"lfs/{HEX[:2]}/{HEX[2:4]}/{HEX[4:]}", HEX),
    ],
)
def test_value_names_its_file(path, value):
    assert judge([path, "other/b.jpg"], value) == ({path}, set())


@pytest.mark.parametrize(
    "value",
    [
        "see up/a.jpg",
        "up/a.jpg is gone",
        "other/a.jpg",
        "data.jpg",
        "[a.jpg](/up/b.jpg)",
        "[a.jpg] or [b]",
        "a",
        "<img src='up/a.jpg'>",
    ],
)
def test_prose_and_other_paths_name_nothing(value):
    assert judge(["up/a.jpg"], value) == (set(), set())


def test_title_only_holds_the_file_that_is_called_like_it():
    assert judge(["our-summer-offer.pdf"], "Our Summer Offer") == (set(), {"our-summer-offer.pdf"})


def test_longest_tail_wins():
    assert judge(["a.jpg", "old/a.jpg", "new/a.jpg"], "/media/old/a.jpg") == ({"old/a.jpg"}, set())


@pytest.mark.parametrize("value", ["up/a.jpg", "/up/a.jpg"])
def test_whole_path_names_its_file_and_holds_a_mirror_of_it(value):
    assert judge(["up/a.jpg", "cache/up/a.jpg"], value) == ({"up/a.jpg"}, {"cache/up/a.jpg"})


@pytest.mark.parametrize("value", ['["up/my scan.jpg"]', '{"up/my scan.jpg"}', "{up/my scan.jpg}"])
def test_array_of_one_names_by_its_element(value):
    assert collect(["up/my scan.jpg"], value).claims[0] == claims.claim_by_tail(2)


def test_shortcut_for_exact_paths_changes_no_claim_of_another_file(seed):
    chance = random.Random(seed)
    segments = ["up", "UP", "a.jpg", "a.jpg.webp", HEX, f"{HEX}.jpg", "17"]
    for _ in range(300):
        paths = list({"/".join(chance.choices(segments, k=chance.randint(1, 4))): 0 for _ in range(15)})
        values = paths[:4]
        assert collect(paths, *values).claims[4:] == collect(paths, *(f"./{each}" for each in values)).claims[4:]


def test_path_that_goes_on_differently_is_only_held():
    assert judge(["thumbs/17/a.jpg"], "originals/17/a.jpg") == (set(), {"thumbs/17/a.jpg"})


@pytest.mark.parametrize("count", [2, 50])
def test_tail_of_several_files_names_them_only_if_it_is_distinct(count):
    short = [f"{each}/a.jpg" for each in range(count)]
    distinct = [f"{each}/{UUID}.jpg" for each in range(count)]
    assert judge(short + distinct, "a.jpg", f"{UUID}.jpg") == (set(distinct), set(short))


def test_names_that_differ_only_in_case_are_held():
    assert judge(["up/A.jpg", "up/a.jpg"], "up/a.jpg") == (set(), {"up/A.jpg", "up/a.jpg"})


def test_id_names_up_to_twelve_files():
    paths = [f"{UUID}/{each}.ts" for each in range(13)]
    assert judge(paths[:12], UUID) == (set(paths[:12]), set())
    assert judge(paths, UUID) == (set(), set(paths))


def test_short_id_names_nothing():
    assert judge(["avatars/1234567.jpg"], "1234567") == (set(), set())


def test_work_does_not_grow_with_the_files_that_share_a_name(monkeypatch):
    spelled = []
    fold_path = matching.fold_path
    monkeypatch.setattr(matching, "fold_path", lambda path: spelled.append(path) or fold_path(path))
    paths = [f"users/{each}/original/avatar.jpg" for each in range(1_000)]
    gone = [f"gone/{each}/original/avatar.jpg" for each in range(1_000)]
    assert judge(paths, *paths, *gone, *(f"avatar.jpg?v={each}" for each in range(1_000)))[0] == set(paths)
    assert len(spelled) < 30 * len(paths)


@pytest.mark.parametrize(("start", "end"), ["[]", "{}"])
def test_string_without_an_end_is_read_once(start, end):
    """Reading it again from each quote would take hours."""
    assert judge(["a.jpg"], start + '"a.jpg", ' + '\\"x\\", ' * 1_000_000 + end) == ({"a.jpg"}, set())


def test_rows_without_a_file_are_counted():
    values = [
        "a.jpg",
        "b.jpg",
        "b.jpg",
        "",
        "[]",
        '["a.jpg", "c.jpg"]',
        '{"id": "d.jpg"}',
        '{"id": "a.jpg", "was": "e.jpg"}',
    ]
    names = collect(["a.jpg"], *values, '{"width": "wide"}')
    assert (names.values, names.missing, names.missing_samples) == (7, 4, ["b.jpg", "c.jpg", "d.jpg"])


def ask(paths, *returned):
    return dict(zip(paths, match_query(list_files(*paths), map(encode, returned)), strict=True))


def test_query_is_exact():
    assert ask(["up/a.jpg", "up/A.jpg", "old/up/a.jpg"], "up/a.jpg") == {
        "up/a.jpg": 8,
        "up/A.jpg": HELD,
        "old/up/a.jpg": 0,
    }


def test_star_only_holds_if_another_lies_below_it():
    paths = ["0/a", "1/a", "17/a", "18/a", "2/a", "3/a"]
    assert list(ask(paths, "1*", "17*", "2/*").values()) == [0, HELD, 2, HELD, 2, 0]


def test_star_needs_something_before_it():
    with pytest.raises(SurveyError, match="nothing before it"):
        ask(["a.jpg"], "*")
