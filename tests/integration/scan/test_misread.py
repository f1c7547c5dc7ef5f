"""What a scan fails to read never counts as garbage."""

import gzip
import json
import re
import shutil
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from garbagetruck.cli.commands import scan
from garbagetruck.cli.scan import inputs
from garbagetruck.cli.scan.guards import Doubt
from tests.programs import program
from tests.support.waiting import until

ALLOWING = "--import-file garbage " + " ".join(f"--allow {each}" for each in Doubt)
PHOTOS = [f"photos/{each}.jpg" for each in range(40)]


def imported():
    return sorted(json.loads(each)["resource"] for each in Path("garbage").read_text().splitlines())


@pytest.mark.parametrize("pack", [str.encode, lambda text: gzip.compress(text.encode("utf-8-sig"))])
def test_unread_column_is_never_imported(site, pack):
    site.plant(*PHOTOS, "avatars/ann.png", "avatars/lost.png")
    site.refer(*PHOTOS)
    site.write("users", pack("id,name,avatar\n1,Ann,avatars/ann.png\n"))
    refused = site.scan("--references used --references users --import-file garbage", exits=5)
    fields = json.loads(refused.stdout)
    assert list(fields["doubts"]) == ["unmatched", "lookalike"]
    assert fields["mentions"] == [{"name": "avatars/ann.png", "place": "users, line 2"}]
    lists = [(each["title"], each["format"], each["column"], each["matched"]) for each in fields["lists"]]
    assert lists == [("used", "lines", "", 40), ("users", "csv", "name", 0)]
    site.scan(f"--references used --references users {ALLOWING}")
    assert imported() == ["avatars/lost.png"]


LIST = "".join(f"{each}\r\n" for each in ["ä.jpg", *PHOTOS])


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        (LIST.encode("utf-16"), "as UTF-16 has"),
        (LIST.encode("utf-16-le"), "as UTF-16 has"),
        (LIST.encode("cp1252"), "such as Windows-1252"),
        (gzip.compress(LIST.encode())[:-20], "cut off"),
    ],
    ids=["utf-16", "utf-16 without a mark", "windows-1252", "cut gzip"],
)
def test_i1_unreadable_list_stops_the_scan(site, content, cause):
    site.plant("ä.jpg", *PHOTOS)
    site.write("used", content)
    assert cause in site.scan(f"--references used {ALLOWING}", exits=1).stderr
    assert not Path("garbage").exists()


def test_each_list_may_have_its_column(site):
    site.plant("a.jpg", "b.jpg")
    site.refer("a.jpg")
    site.write("users", "id,name,avatar\n1,Ann,b.jpg\n")
    assert "once for each" in site.scan("--references used --references users --column avatar", exits=1).stderr
    found = site.classes("--references used --references users --column '' --column avatar")
    assert found == {"referenced": ["a.jpg", "b.jpg"]}


@pytest.mark.parametrize("source", ["--references used", "--references -", "-- cat used"])
def test_encoded_references_are_never_imported(site, source):
    site.plant(*PHOTOS, "café.jpg", "R&D.jpg", "photos/a.jpg", "lost.jpg", "old/1.jpg")
    site.refer(*PHOTOS, "cafÃ©.jpg", "R&amp;D.jpg", "download?file=photos%2Fa.jpg")
    found = site.classes(f"{ALLOWING} {source}", stdin=Path("used").read_text())
    assert found["mentioned"] == ["R&D.jpg", "café.jpg", "photos/a.jpg"]
    assert imported() == ["lost.jpg", "old/1.jpg"]


def test_data_files_of_a_manifest_are_searched(site):
    site.plant("a.jpg", "b c.jpg", "lost.jpg")
    site.write("part.csv.gz", gzip.compress(b'"media","a.jpg"\n"media","B%2520C.jpg"\n'))
    site.write("used", json.dumps({"fileSchema": "Bucket, Key", "files": [{"key": "data/part.csv.gz"}]}))
    site.scan(f"--references used {ALLOWING}")
    assert imported() == ["lost.jpg"]


def test_import_says_which_column_it_reads(site):
    site.write("users", "id,name,avatar\n1,Ann,ann.png\n2,Bob,bob.png\n")
    importing = "resource import users --cleanup 'file:path={path}'"
    assert site.run(importing).stderr.count("column 'name', such as 'Ann'") == 1
    assert "column" not in site.run(f"{importing} --column avatar").stderr


def test_reference_with_lost_letters_protects(site):
    site.plant(*PHOTOS, "up/café.jpg", "up/Grüße.jpg", "up/thé.jpg")
    site.write("used", json.dumps([*PHOTOS, "up/caf?.jpg", "Gr\ufffd\ufffde.jpg"]))
    site.scan(f"--references used {ALLOWING}")
    assert imported() == ["up/thé.jpg"]


def test_misspelled_folder_protects_its_content(site):
    site.plant(*PHOTOS, "Smith, John/a.jpg", "up/17", "up/18")
    site.refer(*PHOTOS, "smith, john", "17")
    site.scan(f"--references used {ALLOWING}")
    assert imported() == ["up/18"]


def test_mentioned_link_protects_its_target(site):
    site.plant("a.jpg", "blobs/1", "blobs/2")
    (site.root / "ann.png").symlink_to("blobs/1")
    site.write("used", "path,avatar\na.jpg,ann.png\n")
    site.scan(f"--references used {ALLOWING}")
    assert imported() == ["blobs/2"]


def test_mention_protects_a_listed_thing(site):
    site.write("listed", "path,mtime\n" + "".join(f"{each}.jpg,2020-01-01\n" for each in "abc"))
    site.write("used", "path,avatar\na.jpg,b.jpg\n")
    site.scan(f"--references used {ALLOWING}", store="--listing listed")
    assert imported() == ["c.jpg"]


@pytest.mark.parametrize(
    ("flags", "waited", "reference"),
    [("", "1h", "back.jpg"), ("-n team", "1h", "get?f=back%2Ejpg"), ("--grace 3d", "2d", "back.jpg")],
)
def test_printed_command_ends_a_trial(site, flags, waited, reference):
    site.plant(*PHOTOS, "back.jpg", "lost.jpg")
    site.truck.namespaces.set("team")
    site.refer(*PHOTOS)
    site.scan("--references used --import-file garbage --name 'up/{name}'")
    site.run(f"resource import garbage {flags}")
    site.cluster.advance(waited)
    site.refer(*PHOTOS, reference)
    ran = site.scan()
    (trial,) = json.loads(ran.stdout)["on_trial"]
    (printed,) = re.findall(r"on trial.*`garbagetruck (.*)`", ran.stderr)
    assert (trial["resource"], trial["command"]) == ("up/back.jpg", f"garbagetruck {printed}")
    site.run(printed)
    assert not json.loads(site.scan().stdout)["on_trial"]
    site.cluster.advance("9d")
    assert site.left() == sorted([*PHOTOS, "back.jpg"])


def test_what_a_program_holds_is_not_on_trial(site):
    site.plant("a.jpg")
    site.refer("a.jpg")
    with site.truck.session(ttl="1h") as session:
        session.acquire("a", cleanup="file:path=a.jpg")
        assert not json.loads(site.scan().stdout)["on_trial"]


def test_reader_hides_no_trial(site):
    site.plant(*PHOTOS, "back.jpg")
    site.refer(*PHOTOS)
    site.scan("--references used --import-file garbage --name 'up/{name}'")
    site.run("resource import garbage")
    site.refer(*PHOTOS, "back.jpg")
    with site.truck.session(ttl="1h") as session:
        session.acquire("up/back.jpg", existing=True)
        (trial,) = json.loads(site.scan().stdout)["on_trial"]
    site.run(trial["command"].removeprefix("garbagetruck "))
    site.cluster.advance("9d")
    assert site.left() == sorted([*PHOTOS, "back.jpg"])


def test_heartbeat_of_the_importer_is_no_trial(site):
    site.plant(*PHOTOS, "lost.jpg")
    site.refer(*PHOTOS)
    site.scan("--references used --import-file garbage --name 'up/{name}'")
    site.truck.acquire("up/lost.jpg", ttl="30d", cleanup="file:path=lost.jpg", renewed=True)
    site.run("resource import garbage")
    assert [each.kind for each in site.truck.list_leases()] == ["heartbeat", "timer"]


def test_fresh_copy_with_old_times_is_young(site, monkeypatch):
    monkeypatch.setattr(scan, "time", time)
    site.plant("../backup/a", days=90)
    shutil.copy2("backup/a", "root/a")
    assert site.classes("") == {"young": ["a"]}


def test_moved_folder_is_young(site, monkeypatch):
    site.plant("../backup/deep/a", "stayed/a", days=90)
    made_s = time.time()
    until(lambda: time.time() > made_s + 0.6)
    Path("backup").rename("root/backup")
    monkeypatch.setattr(scan, "time", SimpleNamespace(time=lambda: made_s + 0.3))
    assert site.classes("--older-than 0s") == {"young": ["backup/deep/a"], "unexplained": ["stayed/a"]}


def test_endless_references_are_refused(site, monkeypatch):
    monkeypatch.setattr(inputs, "INPUT_BYTES_MAX", 1 << 20)
    site.plant("a")
    assert "save its output in a file" in site.scan("-- yes", exits=1).stderr


def test_advice_for_a_nested_list_works(site):
    site.plant("a")
    site.write("used", '[{"id": 1, "my files": ["a"]}]')
    (advised,) = re.findall(r"`jq (.*)`", site.scan(exits=1).stderr)
    assert site.classes(f"-- {program('jq')} {advised} used") == {"referenced": ["a"]}
