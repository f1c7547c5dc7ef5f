"""What the commands say of a place, with real surveys of SQLite and a folder, on skipped time."""

import asyncio
import json
from contextlib import nullcontext

import pytest

from garbagetruck.testing import ClusterError
from tests.support.references import Site
from tests.unit.cli.running import as_printed


@pytest.fixture
def site(cluster, tmp_path):
    return Site(tmp_path).declare(cluster, undo_window="1d", rows_max=2)


@pytest.fixture
def run(cluster, monkeypatch):
    monkeypatch.setattr("garbagetruck.cli.commands.scan.treat_termination_as_interrupt", nullcontext)

    def run(line, exits=0):
        ran = asyncio.run(as_printed(f"garbagetruck {line} --endpoints {cluster.endpoints}", exits))
        return json.loads(ran.stdout) if line.endswith("-o json") else " ".join(ran.output.split())

    return run


def drop_after_a_survey(cluster, site, *files):
    cluster.advance(0)
    for each in files:
        site.drop(each)
    cluster.advance(0)


def test_commands_agree_on_what_a_place_has(cluster, site, run):
    site.upload()
    site.write(content=b"stray")
    dropped = site.upload(content=b"old")
    mentioned = site.upload()
    site.mention(mentioned)
    drop_after_a_survey(cluster, site, dropped, mentioned)
    said = run("status --strict")
    assert f"place {site.media}/: surveyed " in said
    assert "a file stays for at least 1d after its last row has gone" in said
    assert "held: 2 files (10 B), 1 of them only by a mention, as in posts.body" in said
    assert "waiting: 1 file (3 B) that no row needs; the next undo window ends in " in said
    assert "never named: 1 file (5 B) that the cluster leaves alone" in said
    assert "2 files (10 B) 1 file (3 B) 1 file (5 B)" in run("handler list")
    (place,) = run("status -o json")["places"]
    assert place["survey"]["standings"]["mentioned"] == {"files": 1, "size_bytes": 5}
    assert str(dropped) in run("cleanup preview --within 2d")
    assert str(dropped) not in run("cleanup preview")
    assert "posts.body" in run(f"resource explain {mentioned}")
    cluster.advance("30d")
    assert "waiting: none" in run("status --strict")


def test_deletion_and_return_leave_events(cluster, site, run, truck):
    photo = site.upload()
    drop_after_a_survey(cluster, site, photo)
    cluster.advance("2d")
    assert "deleted: 1 file (5 B) that a row can still bring back" in run("status")
    site.save(photo)
    cluster.advance(0)
    events = {each.type: each for each in truck.list_events() if each.resource == str(photo)}
    assert {"cleanup_done", "file_brought_back"} <= events.keys()
    assert "photos.key" in events["file_brought_back"].detail
    cluster.advance(0)
    said = run(f"resource explain {photo}")
    assert f"{photo}: deleted, and brought back " in said
    assert "may have been restored" not in said


def test_many_lost_rows_fail_strict_until_they_are_back(cluster, site, run):
    photos = [site.upload() for _ in range(3)]
    drop_after_a_survey(cluster, site, *photos)
    said = run("status --strict", exits=1)
    assert "cleanups are held back (approval)" in said
    assert "(needs an approval)" in said
    assert "that no row needs; an approval is needed for 3 never named" in said
    assert "go on: garbagetruck handler approve app" in said
    assert run("handler list").count("needs an approval") == 2
    site.save(photos[0])
    cluster.advance(0)
    assert ": healthy," in run("status --strict")


def test_approve_shows_the_files_before_it_asks(cluster, site, run, truck):
    assert "Nothing waits for an approval" in run("handler approve app")
    photos = [site.upload(name) for name in ("first-of-them.jpg", "second-of-them.jpg", "b\x1b[2J.jpg")]
    drop_after_a_survey(cluster, site, *photos)
    said = run("handler approve app", exits=2)
    assert "Surveys found 3 files (15 B) without rows" in said
    assert "first-of-them.jpg" in said
    assert "\x1b" not in said
    cluster.advance("3d")
    assert all(each.exists() for each in photos)
    assert "Approved the deletion of 3 files" in run("handler approve app --yes")
    assert [each.detail for each in truck.list_events(all_namespaces=True) if each.type == "place_approved"] == [
        f"{site.media}/"
    ]
    assert run("handler approve app --yes -o json")["places"] == []
    cluster.advance("1d")
    assert not photos[0].exists()


def test_approve_shows_what_would_come_back_and_the_values_without_files(cluster, site, run):
    avatar = site.upload("17.jpg")
    drop_after_a_survey(cluster, site, avatar)
    cluster.advance("2d")
    site.save(avatar)
    for number in range(30):
        site.save(site.media / f"lost-{number}.jpg")
    cluster.advance(0)
    assert "an approval would bring back 1 that rows name again" in run("status")
    said = run("handler approve app", exits=2)
    assert "Rows name 1 deleted file again. For example: 17.jpg" in said
    assert "have risen from 0 to 30" in said
    (place,) = run("handler approve app --yes -o json")["places"]
    assert [place[f"{each}_approved"] for each in ("values", "returning", "missing")] == [0, 1, 30]
    cluster.advance(0)
    assert avatar.exists()


def test_accept_says_whose_place_it_takes(cluster, site, run, truck):
    site.upload()
    mark = {"founding": "0123456789abcdef", "cluster_id": "prod", "incarnation": 1}
    (site.media / ".garbagetruck-owner").write_text(json.dumps(mark))
    with pytest.raises(ClusterError):
        cluster.advance(0)
    assert "(blocked): no survey is complete yet" in run("status", exits=1)
    said = run("handler accept app", exits=2)
    assert f"{site.media}/ belongs to the cluster 'prod'" in said
    assert "never on a staging cluster" in said
    assert truck.status().places[0].rival
    assert "No place was taken over" in run("handler accept app --yes")  # the test cluster had recorded no store yet
    assert f"Took over {site.media}/." in run("handler accept app --yes")
    assert [each.detail for each in truck.list_events(all_namespaces=True) if each.type == "place_taken_over"] == [
        f"{site.media}/"
    ]


def scan(site, flags=""):
    found = site.root.with_name("found.jsonl")
    return (
        f"scan --folder {site.root} --cleanup file:path={{path}} --older-than 0s --import-file {found} {flags}",
        found,
    )


def test_i19_import_into_a_place_deletes_only_what_no_row_needs(cluster, site, run):
    stray, late, mentioned = (site.write() for _ in range(3))
    photos = [site.upload() for _ in range(4)]
    cluster.advance(0)
    line, found = scan(site, "-o json")
    report = run(line)
    assert (report["held_by_rows"], report["unexplained"]["count"]) == (4, 3)
    run(f"resource import {found} --ttl 1h")
    site.save(late)
    site.mention(mentioned)
    photos.append(site.upload())
    cluster.advance("12h")
    assert stray.exists()
    cluster.advance("2d")
    assert [each.exists() for each in (stray, late, mentioned)] == [False, True, True]
    assert all(each.exists() for each in photos)


def test_scan_without_the_database_doubts_a_thumbnail(cluster, site, run):
    for name in ("cat.jpg", "dog.jpg"):
        site.upload(name)
    site.write("cat.jpg.80x80.jpg")
    cluster.advance(0)
    line, found = scan(site)
    assert "'media/cat.jpg.80x80.jpg' may be made from 'media/cat.jpg'" in run(line, exits=5)
    assert not found.exists()
