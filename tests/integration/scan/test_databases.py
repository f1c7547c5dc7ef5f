"""`garbagetruck scan --database` without a cluster."""

import json
import os
import pty
import shlex
import subprocess
import sys
import tomllib
from contextlib import suppress
from pathlib import Path

import pytest
from rich.cells import cell_len
from typer.testing import CliRunner

from garbagetruck.cli.app import app
from garbagetruck.cli.exits import Exit
from garbagetruck.survey.places.folder import FolderPlace
from tests.integration.scan.applications import PHOTOS, insert, read_classes

LOOK = "--folder media --database sqlite:app.db"
OLD = f"{LOOK} --older-than 0s"
SECRET = "hunter2"


@pytest.fixture(autouse=True)
def _application(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    plant(*PHOTOS)
    insert("photos.key", *PHOTOS)


def plant(*names, size=1):
    for name in names:
        path = Path("media", name)
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(b"x" * size)


def scan(flags, exits=0, **variables):
    ran = CliRunner(env=variables).invoke(app, ["scan", *shlex.split(flags)], catch_exceptions=False)
    assert ran.exit_code == exits, ran.output
    return ran


def fields_of(flags=OLD):
    return json.loads(scan(f"{flags} -o json").stdout)


def test_each_file_gets_its_class_and_its_source():
    plant("photos/2026/01/draft.jpg", "photos/lost.jpg", "thumbs/photos/harbour.jpg.100x100.jpg", size=10)
    insert("photos.key", "photos/gone.jpg")
    insert("drafts.body", '<img src="/media/photos/2026/01/draft.jpg">')
    assert read_classes(scan(f"{OLD} -o json").stdout) == {
        "referenced": sorted(PHOTOS),
        "derived": ["thumbs/photos/harbour.jpg.100x100.jpg"],
        "mentioned": ["photos/2026/01/draft.jpg"],
        "unexplained": ["photos/lost.jpg"],
        "missing": ["photos/gone.jpg"],
    }
    fields = fields_of()
    photos, thumbs = fields["prefixes"]
    assert (photos["prefix"], thumbs["prefix"]) == ("photos/", "thumbs/photos/")
    assert [(each["column"], each["count"], each["bytes"]) for each in photos["named_by"]] == [("photos.key", 4, 4)]
    assert [(each["table"], each["count"], each["bytes"]) for each in photos["mentioned_by"]] == [("drafts", 1, 10)]
    assert [(each["column"], each["values"], each["missing"]["count"]) for each in fields["columns"]] == [
        ("photos.key", 5, 1)
    ]
    assert fields["mentions"] == [{"name": "photos/2026/01/draft.jpg", "place": "drafts.body"}]
    assert list(fields["doubts"]) == ["unmatched", "lookalike"]


def test_folder_that_was_just_copied_shows_what_nothing_names():
    plant("photos/draft.jpg", "photos/lost.jpg")
    insert("drafts.body", "see photos/draft.jpg")
    ran = scan(LOOK)
    assert [" ".join(line.split()) for line in ran.stdout.splitlines()[3:]] == [
        "mentioned: 1 file (1 B), not named, but mentioned",
        "photos/ 1 1 B drafts draft.jpg",
        "young: 1 file (1 B), neither named nor mentioned, but changed within 3d",
        "photos/ 1 1 B - lost.jpg",
        "unexplained: 0 files, neither named nor mentioned",
        "missing: 0 values, for which no file is here",
    ]
    assert "--declare" in ran.stderr.splitlines()[-1]


def test_targets_of_links_and_the_database_itself_are_mentioned():
    plant("vault/target.bin", "album/inner/deep.bin", "lost.bin")
    Path("media/current").symlink_to("vault/target.bin")
    Path("media/latest").symlink_to("album")
    Path("app.db").rename("media/app.db")
    found = read_classes(scan("--folder media --database sqlite:media/app.db --older-than 0s -o json").stdout)
    assert found["mentioned"] == ["album/inner/deep.bin", "app.db", "vault/target.bin"]
    assert found["unexplained"] == ["lost.bin"]
    assert found["skipped"] == ["current: a symbolic link", "latest: a symbolic link"]


def test_files_of_a_web_server_are_mentioned_and_keep_no_other():
    own = [".htaccess", "photos/.gitkeep", "photos/index.html", "web.config"]
    plant(*own, "photos/lost.jpg")
    found = read_classes(scan(f"{OLD} -o json").stdout)
    assert (found["mentioned"], found["unexplained"]) == (own, ["photos/lost.jpg"])
    assert fields_of()["doubts"] == {}


def test_thumbnail_of_a_linked_file_is_derived():
    plant("photos/target.jpg", "photos/target-150x150.jpg")
    Path("media/current").symlink_to("photos/target.jpg")
    assert fields_of()["derived"]["samples"] == ["photos/target-150x150.jpg"]


def test_folder_shares_a_row_only_with_its_like():
    plant(*(f"{each}/1.bin" for each in ("mp3", "qr", "h264", "2026/01", "2027/02")))
    plant(*(f"{start}{each}/1.bin" for start in ("store/a", "jobs/job-") for each in range(5)))
    rows = {each["prefix"]: each["unexplained"]["count"] for each in fields_of()["prefixes"]}
    assert rows == {"": 2, "mp3/": 1, "qr/": 1, "h264/": 1, "store/": 5, "jobs/": 5, "photos/": 0}


def test_prefix_narrows_the_scan():
    plant("photos/lost.jpg", "other/lost.pdf")
    assert fields_of(f"{OLD} --prefix photos/")["unexplained"]["samples"] == ["photos/lost.jpg"]


def test_address_may_come_from_its_variable():
    ran = scan("--folder media -o json", GARBAGETRUCK_SCAN_DATABASE="sqlite:app.db")
    assert read_classes(ran.stdout) == {"referenced": sorted(PHOTOS)}


def test_each_database_counts_once_and_is_told_apart():
    papers = [f"papers/{each}.pdf" for each in ("lease", "invoice", "permit")]
    plant(*papers)
    insert("photos.key", *papers, file="other.db")
    flags = f"{OLD} --database sqlite:other.db --database sqlite:./app.db"
    assert [each["values"] for each in fields_of(flags)["columns"]] == [4, 3]
    report = scan(flags).stdout
    assert "[1] photos.key" in report
    assert "[2] photos.key" in report


def test_row_that_arrives_during_the_listing_is_seen(monkeypatch):
    list_files = FolderPlace.list_files

    def list_and_commit(place):
        yield from list_files(place)
        insert("photos.key", "photos/late.jpg")

    plant("photos/late.jpg")
    monkeypatch.setattr(FolderPlace, "list_files", list_and_commit)
    assert fields_of()["referenced"]["count"] == 5


@pytest.mark.parametrize("width", [80, 100])
def test_report_fits_one_screen_and_wide_has_all(width):
    folders = [f"{first}{second}-folder-with-a-long-name-写真" for first in "abcde" for second in "fghij"]
    for folder in folders:
        plant(*(f"{folder}/{folder[:2]}-{each}-{'long' * 20}.jpg" for each in ("a", "b", "c", "draft", "lost")))
        insert(f"table_of_the_{folder}.file", *(f"{folder}/{folder[:2]}-{each}-{'long' * 20}.jpg" for each in "abcx"))
        insert("revisions.body", f"see {folder}/{folder[:2]}-draft-{'long' * 20}.jpg here")
    lines = scan(OLD, COLUMNS=str(width)).output.splitlines()
    assert len(lines) <= 22
    assert max(map(cell_len, lines)) <= width
    wide = scan(f"{OLD} -o wide").stdout
    assert all(wide.count(f"  {folder}/ ") == 3 for folder in folders)
    assert "…" not in wide


@pytest.mark.parametrize("output", ["table", "wide"])
def test_hostile_names_stay_text(output):
    hostile = "\x1b[2J\n\u202e[/bold]"
    plant(f"{hostile}/{hostile}.bin", os.fsdecode(b"\xff.bin"), "photos/draft.jpg")
    Path("media", hostile, "link\x1b").symlink_to("nowhere")
    insert("photos.key", f"{hostile}.png")
    insert(f"{hostile}.body", "see photos/draft.jpg")
    printed = scan(f"{OLD} -o {output}").output
    assert all(line.isprintable() for line in printed.split("\n"))
    assert "\\x1b[2J\\n\\u202e" in printed


def test_terminal_shows_progress_and_no_client_is_imported():
    insert("[/bold]\x1b[2J.note", "anything")
    before = {each: each.stat().st_mtime_ns for each in Path().rglob("*")}
    program = "import sys; from garbagetruck.cli.main import main\ntry: main()\nfinally: print(*sys.modules)"
    terminal, its_end = pty.openpty()
    argv = [sys.executable, "-c", program, "scan", *OLD.split()]
    shown = b""
    with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=its_end, env=os.environ | {"TERM": "xterm"}) as process:
        os.close(its_end)
        with os.fdopen(terminal, "rb", buffering=0) as screen, suppress(OSError):  # the end of a terminal is an error
            while piece := screen.read(4_096):
                shown += piece
        modules = process.stdout.read().decode().split()
    assert process.returncode == 0, shown
    assert b"listing the files" in shown
    assert b"\x1b[2J" not in shown
    assert {"grpc", "garbagetruck.client"}.isdisjoint(modules)
    assert {each: each.stat().st_mtime_ns for each in Path().rglob("*")} == before


def test_wrong_database_is_suspected_and_not_declared():
    insert("users.name", "ann", file="other.db")
    ran = scan("--folder media --database sqlite:other.db --declare handlers.toml", Exit.PRECONDITION)
    assert "wrong database or folder" in ran.stderr
    assert not Path("handlers.toml").exists()


def test_declare_writes_the_columns():
    scan(f"{LOOK} --declare handlers.toml")
    handlers = tomllib.loads(Path("handlers.toml").read_text())["handlers"].values()
    places = [place for each in handlers for place in each.get("references", {}).values()]
    assert [each["columns"] for each in places] == [["photos.key"]]


@pytest.mark.parametrize("is_linked", [False, True])
def test_no_folder_is_suggested_in_which_a_linked_file_would_go(is_linked):
    plant("photos/target.jpg")
    if is_linked:
        Path("media/current").symlink_to("photos/target.jpg")
    scan(f"{OLD} --declare handlers.toml")
    assert ("unnamed = " in Path("handlers.toml").read_text()) != is_linked


def test_declare_overwrites_nothing(monkeypatch):
    list_files = FolderPlace.list_files

    def list_and_edit(place):
        Path("handlers.toml").write_text("edited")
        return list_files(place)

    monkeypatch.setattr(FolderPlace, "list_files", list_and_edit)
    scan(f"{LOOK} --declare handlers.toml", Exit.REFUSED)
    scan(f"{LOOK} --declare handlers.toml", Exit.USAGE)
    assert Path("handlers.toml").read_text() == "edited"


@pytest.mark.parametrize(
    ("flags", "exits", "remedy"),
    [
        ("--folder media", Exit.USAGE, "--database DSN"),
        ("--folder media --references used", Exit.USAGE, "--cleanup 'file:path={path}'"),
        (f"{LOOK} --import-file garbage", Exit.USAGE, "--cleanup 'file:path={path}'"),
        ("--bucket az://up/a --database sqlite:app.db --import-file x", Exit.USAGE, "'HANDLER,container=up:key={key}'"),
        ("--folder media --cleanup 'file:path={path}' --declare h.toml", Exit.USAGE, "needs --database"),
        (f"{LOOK} --declare h.toml --prefix photos/", Exit.USAGE, "--folder"),
        (f"{LOOK} --declare absent/h.toml", Exit.USAGE, "writable folder"),
        (f"{LOOK} --column photos.key", Exit.USAGE, "finds the columns itself"),
        ("--listing listed --database sqlite:app.db", Exit.USAGE, "use --folder or --bucket"),
        ("--folder media --database ''", Exit.USAGE, "is empty"),
        ("--folder media --database app.db", Exit.USAGE, "sqlite:app.db"),
        ("--folder absent --database sqlite:absent.db", Exit.NOT_FOUND, "absent.db"),
        ("--folder absent --database sqlite:app.db", Exit.NOT_FOUND, "name a folder"),
    ],
)
def test_bad_input_gets_its_exit_code_and_a_remedy(flags, exits, remedy):
    assert remedy in " ".join(scan(flags, exits).stderr.split())


@pytest.mark.parametrize(
    "flags",
    [
        "--folder media --database DSN",
        "--folder media DSN",
        "--folder --database DSN",
        "--folder DSN --database sqlite:app.db",
        "--folder media --databse=DSN",
        f"{LOOK} --older-than DSN",
        f"{LOOK} --timeout=DSN",
        f"{LOOK} -o DSN",
        f"{LOOK} --allow DSN",
        f"{LOOK} --declare DSN",
        f"{LOOK} --cleanup DSN",
        "--folder media --cleanup 'file:path={path}' --references DSN",
        "--folder media --cleanup 'file:path={path}' -- DSN",
        f"--folder media --database postgresql://ann:my {SECRET}@127.0.0.1/app",
    ],
)
@pytest.mark.parametrize(
    "address",
    [
        f"postgresql://ann:a@{SECRET}@HOST/app",
        f"mysql://HOST/app?password={SECRET}",
        f"postgresql://HOST/app;Pwd={SECRET}",
    ],
)
def test_no_error_shows_a_password(flags, address, closed_port):
    words = shlex.split(flags.replace("DSN", address.replace("HOST", f"127.0.0.1:{closed_port}")))
    ran = CliRunner().invoke(app, ["scan", *words], catch_exceptions=False)
    assert ran.exit_code in (Exit.USAGE, Exit.UNREACHABLE)
    assert SECRET not in ran.output
