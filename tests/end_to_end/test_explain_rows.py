"""What operators' commands say of the files in a place, on the cluster that skips time, with SQLite and a folder."""

import pytest

import garbagetruck
from garbagetruck.base.units import DAY_MS, HOUR_MS
from tests.support.skipping import *  # noqa: F403 - fixtures


@pytest.fixture
def site(declare):
    return declare(**{"except": ["defaults/"]}, rows_max=3)


def explain(site, file):
    return site.truck.resources.explain(str(file)).summary


def test_explain_and_scan_say_what_holds_each_file(site):
    named, dropped, draft = site.upload("100% #1 (ü).jpg"), site.upload(), site.upload()
    default, stray = site.write("defaults/1"), site.write("stray")
    site.advance("1h")
    site.drop(dropped)
    site.drop(draft)
    site.mention(draft)
    site.advance("2d")
    unseen = site.write("unseen")
    assert "a row refers to it in photos.key" in explain(site, named)
    assert "due for deletion in about 5d" in explain(site, dropped)
    assert "mentioned in posts.body" in explain(site, draft)
    assert "`except`" in explain(site, default)
    assert "no survey has seen a row name it" in explain(site, stray)
    assert "has seen no such file" in explain(site, unseen)
    assert "there is no such file" in explain(site, site.media / "typo")
    report = site.line.json(f"scan --older-than 0s --cleanup file:path={{name}} --folder {site.root}")
    assert report["unexplained"]["samples"] == ["media/stray"]
    survey = site.truck.status().places[0].survey
    assert (survey.held.files, survey.waiting.files, survey.never_named.files) == (3, 1, 1)


def test_file_goes_when_explain_and_the_preview_have_said(site):
    first, second = site.upload("z" * 30), site.upload("a" * 30)
    site.advance("1h")
    for each in first, second:
        site.drop(each)
        site.advance("2d")
    left_ms = site.truck.resources.explain(str(first)).rows[0].undo_left_ms
    assert 2 * DAY_MS < left_ms < 4 * DAY_MS
    assert site.line.json("cleanup preview --within 2d")["places"][0]["files"] == 0
    assert site.line.json("cleanup preview --within 4d")["places"][0]["examples"] == [str(first)]
    site.advance((left_ms - HOUR_MS) / 1_000)
    assert first.exists()
    site.advance("2h")
    assert (first.exists(), second.exists()) == (False, True)
    assert "comes back if a row names it" in explain(site, first)


def test_i19_file_that_has_come_back_is_read_as_before(declare):
    site = declare(undo_window="1m")
    with site.truck.temp_file(site.media) as upload:
        file = upload.path
        site.save(file)
        ticket = upload.hand_over("1m")
    site.advance("2m")
    site.drop(file)
    site.advance("2m")
    assert not file.exists()
    with pytest.raises(garbagetruck.Gone, match="is gone"), site.truck.use(ticket):
        pass
    site.save(file)
    site.advance("1m")
    assert "the file exists again: a row refers to it" in explain(site, file)
    for named in ticket, file:
        with site.truck.use(named) as read:
            assert (read.path, bool(read.lease)) == (file, True)
    site.truck.resources.hold(str(file), reason="a lawsuit")


def test_i19_storage_class_that_leases_each_upload_goes_on_working(site):
    """The guide of 0.8 has such a class for Django, which creates the file in its own way."""

    def save():
        with site.truck.temp_file(site.media / "2027", suffix="_cat.jpg", grace="1d") as upload:
            upload.path.unlink()
            return site.write(f"2027/{upload.path.name}")

    rolled_back = save()
    site.advance("2h")
    saved = save()
    site.save(saved)
    site.advance("10d")
    assert (rolled_back.exists(), saved.exists()) == (False, True)
    site.drop(saved)
    site.advance("10d")
    assert not saved.exists()


def test_approval_lets_go_only_the_files_that_were_shown(site):
    shown, later = ([site.upload() for _ in range(4)] for _ in range(2))
    site.advance("1h")
    for each in shown:
        site.drop(each)
    site.advance("10d")
    assert "waits for `handler approve app`" in explain(site, shown[0])
    waiting = site.truck.cleanups.approve("app")
    assert sorted(waiting[0].examples) == sorted(each.name for each in shown)
    for each in later:
        site.drop(each)
    site.advance("10d")
    assert site.truck.cleanups.approve("app", waiting)[0].values == 4
    site.advance("2d")
    assert [each.exists() for each in (*shown, *later)] == [False] * 4 + [True] * 4


def test_file_with_a_short_name_comes_back_after_an_approval(site):
    file = site.upload("17.jpg")
    site.advance("1h")
    site.drop(file)
    site.advance("8d")
    site.save(file)
    site.advance("1h")
    assert (file.exists(), "brings it back" in explain(site, file)) == (False, True)
    site.line("handler approve app --yes")
    site.advance("1h")
    assert file.exists()
