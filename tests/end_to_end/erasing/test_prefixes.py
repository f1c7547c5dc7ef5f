"""`garbagetruck erase --prefix` against a real node, in a root with a trash (I20)."""

import re
import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest

import garbagetruck
from garbagetruck.client import CleanupSettings
from tests.cluster_fixtures.command_line import Line
from tests.cluster_fixtures.local import LocalCluster
from tests.support.waiting import until

HANDLERS = '[handlers.uploads]\nkind = "file"\nroots = ["{root}"]\ntrash = "7d"\ndirectories = true\n'
FOR_REAL = "--reason request --yes"


class Uploads:
    """A file's content is its path."""

    def __init__(self, root, truck, run):
        self.root = root
        self.truck = truck
        self.run = run

    def write(self, path):
        (self.root / path).parent.mkdir(parents=True, exist_ok=True)
        (self.root / path).write_text(path)

    def lease(self, name, path):
        return self.truck.acquire(name, ttl="7d", cleanup=f"uploads:path={path}")

    def keep(self, name, path):
        self.truck.release(self.lease(name, path), keep_resource=True)

    def throw_away(self, name, path):
        self.truck.release(self.lease(name, path))
        until(lambda: self.truck.resources.explain(name).resource.state == "cleaned")

    def list_copies(self, start):
        contents = (each.read_text(errors="replace") for each in self.root.rglob("*") if each.is_file())
        return sorted(each for each in contents if each.startswith(start))


@pytest.fixture(scope="module")
def uploads(tmp_path_factory):
    root = tmp_path_factory.mktemp("uploads").resolve()
    folder = tmp_path_factory.mktemp("prefixes")
    (folder / "handlers.toml").write_text(HANDLERS.format(root=root))
    with (
        LocalCluster(folder / "cluster", nodes=1, handlers=folder / "handlers.toml") as nodes,
        garbagetruck.connect_sync(nodes.endpoints, timeout=30) as truck,
    ):
        truck.namespaces.set(cleanup=CleanupSettings(grace_ms_min=0))
        yield Uploads(root, truck, Line(nodes))


def test_i20_a_folder_is_erased_with_all_kinds_of_files_and_without_its_neighbour(uploads):
    for path in "leased", "kept", "trashed", "-100% 'odd' (ü)", "job/part", "old/part", "saved/part":
        uploads.write(f"a/1/{path}")
    uploads.write("a/17/a")
    uploads.lease("a leased", "a/1/leased")
    uploads.lease("a job", "a/1/job")
    uploads.keep("a kept", "a/1/kept")
    uploads.keep("a saved", "a/1/saved")
    uploads.throw_away("a trashed", "a/1/trashed")
    uploads.throw_away("a old", "a/1/old")
    erase = f"erase --prefix {uploads.root}/a/1"
    planned = [each["thing"] for each in uploads.run.json(f"{erase} --dry-run")["erasures"]]
    assert len(planned) == len(uploads.list_copies("a/1/")) == 7
    printed = uploads.run(f"{erase} {FOR_REAL}")[0]
    assert printed.splitlines() == [f"{each} is erased." for each in planned]
    assert uploads.list_copies("a/") == ["a/17/a"]
    assert not (uploads.root / "a/1").exists()
    uploads.run(f"{erase} {FOR_REAL}")
    uploads.run(f"{erase}0 {FOR_REAL}", exits=4)


def test_i20_a_kept_folder_is_emptied_and_kept_no_longer(uploads, monkeypatch):
    uploads.write("b/1/deep/part")
    uploads.keep("b", "b/1")
    monkeypatch.chdir(uploads.root / "b")
    uploads.run(f"erase --prefix 1/ {FOR_REAL}")
    assert (uploads.list_copies("b/"), (uploads.root / "b/1").exists()) == ([], False)
    assert not uploads.truck.resources.explain(str(uploads.root / "b/1")).kept


def test_i1_a_file_that_is_saved_in_the_emptied_folder_stays(uploads):
    """A block on the empty folder delays its removal, so the file surely comes after the mark."""
    folder = uploads.root / "late/1"
    (folder / "empty").mkdir(parents=True)
    uploads.write("late/1/old")
    with ThreadPoolExecutor() as pool:
        with uploads.truck.use(folder / "empty"):
            erasing = pool.submit(uploads.run, f"erase --prefix {folder}/ {FOR_REAL} --timeout 10s", exits=5)
            until(lambda: [each for each in uploads.truck.resources.list(name_prefix=str(folder)) if is_own_mark(each)])
            uploads.write("late/1/empty/new")
        assert "has appeared" in erasing.result()[1]
    assert uploads.list_copies("late/") == ["late/1/empty/new"]
    uploads.lease("late", "late/1/empty/new")


def is_own_mark(resource):
    return resource.name.endswith("/1") and resource.erasure


def test_i20_a_folder_in_the_trash_is_erased(uploads):
    uploads.write("gone/1/deep/part")
    uploads.throw_away("gone", "gone/1")
    for _ in range(2):
        uploads.run(f"erase --prefix {uploads.root}/gone/1/ {FOR_REAL}")
    assert uploads.list_copies("gone/") == []


def test_i20_a_file_with_a_reserved_name_stays_and_fails_the_command(uploads):
    uploads.write("reserved/1/.garbagetruck-notes")
    assert ".garbagetruck-notes" in uploads.run(f"erase --prefix {uploads.root}/reserved/1/ {FOR_REAL}", exits=5)[1]
    assert uploads.list_copies("reserved/") == ["reserved/1/.garbagetruck-notes"]


def test_i1_a_prefix_is_never_shortened(uploads):
    for path in "short/ann/a", "short/ann#2/a", "short/ann?2/a":
        uploads.write(path)
    for user in "", "ann/..", ".":
        uploads.run(f"erase --prefix {uploads.root}/short/{user}/ {FOR_REAL}", exits=1)
    for user in "%2F", "ann/%2E%2E", "%2E":
        uploads.run(f"erase {FOR_REAL} --prefix", f"file://{uploads.root}/short/{user}/", exits=1)
    for user in "ann#2", "ann?2":
        uploads.run(f"erase {FOR_REAL} --prefix", f"file://{uploads.root}/short/{user}/")
    assert uploads.list_copies("short/") == ["short/ann/a"]


def test_i20_a_link_and_another_namespace_s_files_stay_and_fail_the_command(uploads):
    for path in "own", "leased", "trashed":
        uploads.write(f"c/1/{path}")
    (uploads.root / "c/1/link").symlink_to("/nowhere")
    uploads.truck.namespaces.set("shop", cleanup=CleanupSettings(grace_ms_min=0))
    shop = Uploads(uploads.root, uploads.truck.in_namespace("shop"), None)
    shop.lease("c leased", "c/1/leased")
    shop.throw_away("c trashed", "c/1/trashed")
    told = uploads.run.json(f"erase --prefix {uploads.root}/c/1/ {FOR_REAL}", exits=5)["erasures"]
    states = {each["thing"].rpartition("/")[2]: each["state"] for each in told}
    assert states == {"own": "erased", "link": "refused", "leased": "refused", "trashed": "refused"}
    assert uploads.list_copies("c/") == ["c/1/leased", "c/1/trashed"]


def test_i20_names_fail_until_the_paths_of_earlier_names_are_erased(uploads):
    for path in "leased", "kept", "trashed", "neighbour":
        uploads.write(f"d-{path}")
    uploads.lease("users/1/leased", "d-leased")
    uploads.keep("users/1/kept", "d-kept")
    uploads.throw_away("users/1/trashed", "d-trashed")
    uploads.lease("users/17/leased", "d-neighbour")
    said = uploads.run(f"erase --prefix users/1 {FOR_REAL}", exits=5)[1]
    assert uploads.list_copies("d-") == ["d-kept", "d-neighbour", "d-trashed"]
    paths = re.findall(r"Error: (/\S+)", said)
    uploads.run("erase --prefix users/1 --dry-run", *paths)
    uploads.run(f"erase --prefix users/1 {FOR_REAL}", *paths)
    assert uploads.list_copies("d-") == ["d-neighbour"]
    uploads.run(f"erase --prefix users/1 {FOR_REAL}")
    uploads.run(f"erase --prefix users/18 {FOR_REAL}", exits=4)


@pytest.mark.long
def test_the_erasures_of_a_folder_are_cancelled_by_its_prefix(uploads):
    uploads.write("e/1/held")
    uploads.lease("e held", "e/1/held")
    uploads.truck.resources.hold("e held", reason="audit")
    said = uploads.run(f"erase --prefix {uploads.root}/e/1 {FOR_REAL} --timeout 3s", exits=5)[1]
    assert "has appeared" not in said
    assert f"erase --cancel --prefix {uploads.root}/e/1" in said
    assert uploads.run(f"erase --cancel --prefix {uploads.root}/e/1")[0] == "e held: its erasure is cancelled.\n"


def test_i1_a_folder_in_a_copy_of_the_root_does_not_stand_for_the_original(uploads, tmp_path):
    uploads.write("f/1/a")
    backup = shutil.copytree(uploads.root, tmp_path / "backup", symlinks=True)
    assert "only a copy" in uploads.run(f"erase --prefix {backup}/f/1 {FOR_REAL}", exits=1)[1]
    assert uploads.list_copies("f/") == ["f/1/a"]
