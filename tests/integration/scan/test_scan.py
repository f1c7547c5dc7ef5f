"""`garbagetruck scan` on planted folders and listings."""

import errno
import json
import os
import shutil
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from garbagetruck.base.hosts import ensure_host_id
from garbagetruck.cli.scan import comparison, folder, import_file
from garbagetruck.survey.places import folder as folder_place
from tests.cluster_fixtures.pages import Reader, blocks

IMPORTING = "--references used --import-file garbage"


def test_each_file_gets_first_matching_class(site):
    site.plant("leased", "job/a", "kept", "saved/a", "used", "album/a", size=2)
    site.plant("lost", "job-2/a", "album2/a", size=5)
    site.plant("new", days=2.9)
    site.plant("future", days=-1)
    site.plant(".garbagetruck-trash/a", ".garbagetruck-fence-root-id", "album/.garbagetruck-x")
    for path in ("leased", "job"):
        site.truck.acquire(path, ttl="1h", cleanup=f"file:path={path}")
    site.keep("kept")
    site.keep("saved")
    site.refer("leased", "kept", f"{site.root}//used", "./album/", "absent")
    assert site.classes() == {
        "tracked": ["job/a", "leased"],
        "kept": ["kept", "saved/a"],
        "referenced": ["album/a", "used"],
        "young": ["future", "new"],
        "unexplained": ["album2/a", "job-2/a", "lost"],
        "missing": ["absent"],
    }
    fields = json.loads(site.scan().stdout)
    assert [(fields[name]["count"], fields[name]["bytes"]) for name in ("kept", "unexplained")] == [(2, 4), (3, 15)]
    assert [each["prefix"] for each in fields["prefixes"]] == ["", "album2/", "job-2/", "album/", "job/", "saved/"]


def test_import_file_deletes_only_the_unexplained(site):
    odd = ["a,root=other:path=b", "{path}", " é'\"\\.txt", "-x"]
    used = [f"used/{each}" for each in range(5)]
    site.plant(*odd, *used)
    site.refer(*used)
    site.scan(f"{IMPORTING} --name 'up/{{name}}'")
    assert len(site.left()) == 9
    site.run("resource import garbage")
    site.cluster.advance("2d")
    assert sorted(site.cluster.cleaned) == sorted(f"up/{each}" for each in odd)
    assert site.left() == used


def test_odd_names_and_special_files_are_skipped(site):
    site.plant("a\nb", os.fsdecode(b"\xff"), "plain")
    os.mkfifo(site.root / "pipe")
    (site.root / "loop").symlink_to(".")
    found = site.classes("")
    assert [each.partition(":")[0] for each in found.pop("skipped")] == ["\\udcff", "a\\nb", "loop", "pipe"]
    assert found == {"unexplained": ["plain"]}


def test_unreadable_folder_is_skipped(site, monkeypatch):
    site.plant("closed/a", "open/a")
    real = os.open

    def denying(path, *more, **keys):
        if path == "closed":
            raise PermissionError(errno.EACCES, "Permission denied")
        return real(path, *more, **keys)

    monkeypatch.setattr(os, "open", denying)
    assert site.classes("") == {"unexplained": ["open/a"], "skipped": ["closed/: Permission denied"]}


@pytest.mark.parametrize(
    ("call", "path", "number", "flags"),
    [("stat", "closed/link", errno.EACCES, ""), ("open", "closed", errno.EIO, "--prefix open/")],
)
def test_i17_link_that_cannot_be_read_prevents_import(site, monkeypatch, call, path, number, flags):
    site.plant("closed/a", "open/a", "open/b", "open/c")
    (site.root / "closed/link").symlink_to("../open/a")
    site.refer("open/b", "open/c", *([] if flags else [path]))

    def failing(real, named, *more, **keys):
        if str(named).endswith((path, "closed")):
            raise OSError(number, os.strerror(number))
        return real(named, *more, **keys)

    for each in {call, "open", "lstat"}:
        monkeypatch.setattr(os, each, partial(failing, getattr(os, each)))
    assert "--allow unverified" in site.scan(f"{IMPORTING} {flags}", exits=5).stderr


def test_reference_protects_symlink_targets(site):
    site.plant("v1/a", "v1/b", "blobs/1", "blobs/2", "blobs/3", "blobs/4", "deep/x")
    (site.root / "album").mkdir()
    links = {"latest": "v1", "one": "blobs/1", "album/d": "../deep", "deep/two": "../blobs/2", "unused": "blobs/3"}
    for name, to in links.items():
        (site.root / name).symlink_to(to)
    site.refer("latest/a", "one", "album")
    found = site.classes()
    assert found["referenced"] == ["blobs/1", "blobs/2", "deep/x", "v1/a"]
    assert "missing" not in found


def test_leased_symlink_protects_its_target(site):
    site.plant("v1/a", "blob", "job/a", "lost")
    (site.root / "latest").symlink_to("v1")
    (site.root / "job/input").symlink_to("../blob")
    site.truck.acquire("a", ttl="1h", cleanup="file:path=latest/a")
    site.keep("job")
    found = site.classes("")
    assert (found["referenced"], found["unexplained"]) == (["blob", "v1/a"], ["lost"])


def test_link_outside_the_prefix_protects(site):
    site.plant("blobs/linked", "blobs/lost", "current/a")
    (site.root / "current/link").symlink_to("../blobs/linked")
    assert site.classes("--prefix blobs/") == {"referenced": ["blobs/linked"], "unexplained": ["blobs/lost"]}


def test_old_file_moved_in_during_the_scan_is_young(site):
    """The pause outlasts a tick of the clock that stamps files."""
    site.plant("a", "b", "../old", days=60)
    found = site.classes("--older-than 30d -- sh -c 'echo a; sleep 0.02; mv old root/b'")
    assert found == {"referenced": ["a"], "young": ["b"]}


def test_piped_references_need_allow_flag(site):
    site.plant("a", "b")
    assert site.scan("--references - --import-file garbage", 5, stdin="a\n").stderr.endswith("add --allow pipe\n")


def test_all_lists_of_references_count(site):
    site.plant(*"abcd")
    site.refer("a")
    site.write("more", "b\n")
    assert site.classes("--references used --references more -- echo c")["unexplained"] == ["d"]
    Path("more").write_text("")
    assert "more has no references" in site.scan(f"{IMPORTING} --references more -- echo c", exits=5).stderr


def test_name_too_long_for_an_import_is_skipped(site):
    site.plant("/".join(["x" * 250] * 5))
    assert site.classes("")["skipped"][0].endswith("too long for a resource's name")


def test_prefix_limits_files_and_missing_references(site):
    site.plant("a/b/1", "a/b/2", "a/bc", "a/c/1", "d")
    site.refer("a/b/1", "a/b/absent", "a/c/absent", f"{site.root.parent}/other/x")
    found = site.classes("--references used --prefix a/b/")
    assert found == {"referenced": ["a/b/1"], "unexplained": ["a/b/2"], "missing": ["a/b/absent"]}


def test_reference_above_the_folder_covers_it(site):
    site.plant("a/b/1")
    site.refer(".")
    assert site.classes(store="--folder root/a/b", cleanup="file:path=a/b/{path}") == {"referenced": ["1"]}


def test_old_references_make_more_things_young(site):
    site.plant("since", days=9)
    site.plant("before", "used", days=11)
    site.refer("used")
    site.stamp("used", days=7)
    assert site.classes() == {"referenced": ["used"], "young": ["since"], "unexplained": ["before"]}


def test_changes_during_the_scan_are_seen(site):
    site.plant("cleaned", "rewritten", "confirmed", "lost")
    script = "cd root; rm cleaned; touch -d 30days rewritten uploaded; echo confirmed; echo uploaded"
    found = site.classes(f"-- sh -c '{script}'")
    assert found == {"referenced": ["confirmed"], "young": ["rewritten"], "unexplained": ["lost"]}


def test_references_are_read_after_the_cluster(site):
    """The upload is confirmed, and its resource forgotten, just after the references were printed."""
    site.plant("upload", "used")
    site.truck.acquire("upload", ttl="1h", cleanup="file:path=upload")
    program = (
        "import garbagetruck; print('used', flush=True)\n"
        "with garbagetruck.connect_sync() as truck: truck.resources.forget('upload', reason='done', force=True)"
    )
    assert site.classes(f'-- {sys.executable} -c "{program}"') == {"tracked": ["upload"], "referenced": ["used"]}
    assert site.classes("--references -", stdin="used\n")["unexplained"] == ["upload"]


@pytest.mark.long
def test_scan_is_exact_during_uploads(site):
    """Age and the memory of keeps are out of play, so only the order of reading protects the uploads."""
    site.run("namespace limits --keeps-mib-max 0 --yes")
    site.plant(*(f"lost/{each}" for each in range(3_000)))
    site.refer()
    done, uploaded = threading.Event(), []

    def upload():
        while not done.is_set():
            name = f"new/{len(uploaded)}"
            lease = site.truck.acquire(name, ttl="1h", cleanup=f"file:path={name}")
            site.plant(name)
            uploaded.append(name)
            with Path("used").open("a") as file:
                file.write(f"{name}\n")
            site.truck.release(lease.id, keep_resource=True)

    with ThreadPoolExecutor(1) as pool:
        uploading = pool.submit(upload)
        try:
            for _ in range(5):
                before = len(uploaded)
                fields = json.loads(site.scan("-- cat used").stdout)
                assert len(uploaded) > before
                assert [fields[each]["count"] for each in ("unexplained", "missing")] == [3_000, 0]
        finally:
            done.set()
        uploading.result()


# -- Guards ------------------------------------------------------------------------------------------------------------

TEN = [f"p/{each}.jpg" for each in range(10)]


@pytest.mark.parametrize(
    ("references", "doubts"),
    [
        ([], ["empty", "majority"]),
        (TEN[:5], ["majority"]),
        ([*TEN, "x", "y"], ["unmatched"]),
        ([*TEN, "../x", "/y"], ["unmatched"]),
        ([*TEN, "https://cdn.example/p/A%20b.jpg?v=2"], ["lookalike"]),
        ([*TEN, "a b.jpg"], ["lookalike"]),
        ([*TEN, "P/"], ["lookalike"]),
        ([*TEN, "P"], ["lookalike"]),
        ([*TEN, "p/1.jpg|p/a b.jpg#top"], ["lookalike"]),
        ([*TEN, '{p/1.jpg,"p/a b.jpg"}'], ["lookalike"]),
        ([*TEN, "p/q/../a b.jpg"], ["lookalike"]),
        ([*TEN, *TEN, *TEN, "x", "y"], ["unmatched"]),
    ],
)
def test_doubt_prevents_the_import_file(site, references, doubts):
    site.plant(*TEN, "p/a b.jpg")
    site.refer(*references)
    flags = " ".join(f"--allow {each}" for each in doubts)
    refused = site.scan(f"{IMPORTING} --allow unverified", exits=5)
    assert list(json.loads(refused.stdout)["doubts"]) == doubts
    assert refused.stderr.endswith(f"or add {flags}\n")
    assert not Path("garbage").exists()
    site.scan(f"{IMPORTING} {flags}")
    assert ('"p/a b.jpg"' in Path("garbage").read_text()) == ("lookalike" not in doubts)


def test_references_all_outside_are_a_doubt(site):
    site.plant("p/1", "p/2", days=0)
    site.refer("3")
    assert "lie outside" in site.scan(f"{IMPORTING} --prefix p/", exits=5).stderr


@pytest.mark.parametrize(
    ("flags", "exits", "said"),
    [
        ("--import-file garbage --allow empty", 2, "needs references"),
        ("--references used --import-file used", 2, "is an input"),
        ("--references used --import-file root", 2, "not a regular file"),
        ("--references used --import-file absent/garbage", 2, "cannot be written"),
        ("--references used true", 2, "is not the value of any flag"),
        ("--references - --references -", 2, "only one list"),
        ("--references used --column a --column b", 2, "once for each list"),
        ("--cleanup file:path={path}.bak", 2, "given twice"),
        ("--listing used", 2, "specify exactly one store"),
        ("--name x", 2, "no placeholder"),
        ("--name {id}", 2, "only a listing has columns"),
        ("-o name", 2, "not supported"),
        ("--references absent", 1, "No such file"),
        ("-- absent-program", 1, "not a program"),
        ("--import-file garbage -- sh -c 'echo a; exit 3'", 1, "exit code 3"),
        ("--import-file garbage -- sh -c 'echo a; kill -9 $$'", 1, "signal 9"),
    ],
)
def test_bad_input_gives_no_report(site, flags, exits, said):
    site.plant("a")
    site.refer("a")
    ran = site.scan(flags, exits)
    assert said in " ".join(ran.stderr.split())
    assert not ran.stdout
    assert not Path("garbage").exists()


def test_other_locale_is_refused(site, monkeypatch):
    monkeypatch.setattr(folder_place, "sys", SimpleNamespace(getfilesystemencoding=lambda: "iso8859-1"))
    assert "PYTHONUTF8=1" in site.scan("", exits=1).stderr


def test_growing_references_are_refused(site, monkeypatch):
    site.plant("a", "b")
    site.refer("a")
    rows = folder.Folder.rows
    monkeypatch.setattr(folder.Folder, "rows", lambda self: site.refer("a", "b") or rows(self))
    assert "changed during the scan" in site.scan(IMPORTING, exits=1).stderr


def test_import_file_is_whole_or_unchanged(site, monkeypatch):
    def lines(_self):
        yield b"half"
        raise OSError(errno.ENOSPC, "No space left on device")

    site.plant("a", "b")
    site.refer("a")
    Path("garbage").write_text("old")
    monkeypatch.setattr(comparison.Comparison, "generate_import_lines", lines)
    assert "No space left" in site.scan(IMPORTING, exits=1).stderr
    assert [each.read_text() for each in Path().glob("garbage*")] == ["old"]


def test_import_file_fits_one_import(site, monkeypatch):
    site.plant(*"abcdef")
    site.refer(*"abc")
    monkeypatch.setattr(import_file, "LINES_MAX", 2)
    assert "scan again for the other 1" in site.scan(IMPORTING).stderr
    assert len(Path("garbage").read_text().splitlines()) == 2


def test_i21_file_whose_keep_is_forgotten_is_not_written_for_import(site):
    site.plant("report", "a", "b")
    site.keep("report")
    site.refer("a", "b")
    assert "keeps" not in site.scan(IMPORTING).stderr
    site.run("namespace limits --keeps-mib-max 0 --yes")
    assert "remembers no keeps" in site.scan(IMPORTING, exits=5).stderr
    assert Path("garbage").read_text() == ""
    site.scan(f"{IMPORTING} --allow unverified")
    assert "report" in Path("garbage").read_text()


# -- Whether targets are the scanned things ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("scanned", "cleanup", "remedy"),
    [
        (
            "root/sub",
            "file:path={path}",
            "root --prefix sub/; if they are relative to this folder, write path=sub/{path}",
        ),
        ("other", "file:path={path}", "root=NAME"),
        ("root", "file:path=x/{path}", "nothing around"),
        ("root", "file:path={path}.bak", "nothing around"),
        ("copy", "file:path={path}", "has the marker file"),
        ("root", "file:pth={path}", "refuses --cleanup for every thing"),
    ],
)
def test_template_must_name_the_scanned_files(site, scanned, cleanup, remedy):
    site.plant("a", "sub/a", "../other/a", "../copy/a")
    assert remedy in site.scan("", 1, store=f"--folder {scanned}", cleanup=cleanup).stderr


def test_root_is_known_by_its_marker(site):
    site.plant("a", "b")
    site.refer("a")
    shutil.copytree(site.root, "mounted")
    site.scan(IMPORTING, store="--folder mounted")
    assert json.loads(Path("garbage").read_text())["cleanup"]["parameters"] == {"path": "b"}
    here = folder.Folder("mounted", "")
    assert not here.describe_mismatch(f"file:{here.real}/")
    assert "another disk" in here.describe_uncertainty(f"file:{here.real}/")


def test_workers_root_gives_the_host(site):
    site.cluster.handle("host", kind="worker", per_host=True)
    site.plant("../disk/sub/a", "../disk/sub/b", "../disk/job/c", "../disk/d")
    host = ensure_host_id("disk")
    site.truck.acquire("d", ttl="1h", cleanup=f"host,host={host}:path=d")
    site.refer("sub/a", "job/")
    found = site.classes(IMPORTING, store="--folder disk", cleanup="host:path={path}")
    assert found == {"tracked": ["d"], "referenced": ["job/c", "sub/a"], "unexplained": ["sub/b"]}
    assert json.loads(Path("garbage").read_text())["cleanup"]["parameters"] == {"host": host, "path": "sub/b"}
    assert "--prefix sub/" in site.scan("", 1, store="--folder disk/sub", cleanup="host:path={path}").stderr
    elsewhere = "host,host=web-0123456789abcdef:path={path}"
    assert "not the scanned thing" in site.scan("", 1, store="--folder disk", cleanup=elsewhere).stderr


def test_other_handler_is_unverified(site):
    site.cluster.handle("mine", kind="worker")
    site.plant("a", "b")
    site.refer("a")
    assert "--allow unverified" in site.scan(IMPORTING, 5, cleanup="mine:path={path}").stderr


# -- Listings ----------------------------------------------------------------------------------------------------------


def listing(*names, **more):
    old = {"size": 3, "modified": "2020-01-01T00:00:00Z"}
    Path("listed").write_text("".join(json.dumps({"path": name, **old, **more}) + "\n" for name in names))


def test_listed_folder_with_used_content_is_safe(site):
    listing("a", "a/1", "job", "lost", "./lost", ".garbagetruck-trash/x")
    site.refer("a/1", "job/log", "absent")
    assert site.classes(store="--listing listed") == {
        "referenced": ["a/1", "job"],
        "unexplained": ["lost"],
        "missing": ["absent"],
        "skipped": ["a: deleting it would also delete other entries of the listing, which lie within it"],
    }


def test_unknown_age_is_young(site):
    ran = site.scan("", store="--listing -", stdin="a\n")
    assert json.loads(ran.stdout)["young"]["count"] == json.loads(ran.stdout)["unknown_sizes"] == 1
    assert f"check that 'a' of the listing is the same thing as file:{site.root}/a" in ran.stderr


def test_fields_of_a_listing_reach_the_import_file(site):
    listing("a", "b", owner="ann")
    site.refer("a")
    site.scan(f"{IMPORTING} --name '{{owner}}/{{name}}'", store="--listing listed")
    assert json.loads(Path("garbage").read_text())["resource"] == "ann/b"


@pytest.mark.long
def test_page_runs_as_written(site, tmp_path):
    reader = Reader(tmp_path, site.cluster.endpoints, {"garbagetruck-data/files": "root"})
    output = reader.run(*(each for block in blocks("docs/guides/scan.md") for each in block.commands))
    assert "unexplained  1      -     photos/lost.jpg" in output
    assert "used.txt  lines   -       2      2        0        0        0" in output
    site.cluster.advance("8d")
    assert site.left() == ["photos/ann.jpg", "photos/bob.jpg", "photos/new.jpg"]
