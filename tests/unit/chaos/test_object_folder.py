"""The shelf: what was put is there once, what disappeared is seen between two looks, and nothing else is."""

from pathlib import Path

import pytest

from garbagetruck.chaos.history import NEVER_NS, Gone, History, Left, Written
from garbagetruck.chaos.workload.object_folder import ObjectFolder


class Clock:
    """Goes on by one with every look at it."""

    def __init__(self) -> None:
        self.ns = 0

    def __call__(self) -> int:
        self.ns += 1
        return self.ns


@pytest.fixture
def history() -> History:
    return History()


@pytest.fixture
def object_folder(tmp_path: Path, history: History) -> ObjectFolder:
    (tmp_path / "files").mkdir()
    (tmp_path / "drafts").mkdir()
    return ObjectFolder(tmp_path / "files", tmp_path / "drafts", history, Clock())


def put(object_folder: ObjectFolder, key: str, until_ns: int = NEVER_NS) -> str:
    return object_folder.put(key, client="c", lease_id="L", token=7, until_ns=until_ns)


def test_second_put_leaves_object_unchanged(object_folder: ObjectFolder, history: History, tmp_path: Path) -> None:
    assert put(object_folder, "a") == "a#1"
    assert put(object_folder, "a") == ""
    assert "a#1" in (tmp_path / "files/a").read_text()
    assert [each.object_id for each in history.records_of(Written)] == ["a#1"]
    assert list((tmp_path / "drafts").iterdir()) == []


def test_deletion_time_lies_between_two_scans(object_folder: ObjectFolder, history: History, tmp_path: Path) -> None:
    put(object_folder, "a")
    object_folder.scan()
    (tmp_path / "files/a").unlink()
    object_folder.scan()
    (gone,) = history.records_of(Gone)
    assert (gone.key, gone.object_id) == ("a", "a#1")
    (written,) = history.records_of(Written)
    assert written.at_ns < gone.present_ns < gone.absent_ns
    object_folder.scan()
    assert len(list(history.records_of(Gone))) == 1


def test_recreated_object_gets_new_id(object_folder: ObjectFolder, history: History, tmp_path: Path) -> None:
    put(object_folder, "a")
    (tmp_path / "files/a").unlink()
    assert put(object_folder, "a") == "a#2"
    assert [each.object_id for each in history.records_of(Gone)] == ["a#1"]
    object_folder.close()
    assert [each.object_id for each in history.records_of(Left)] == ["a#2"]


def test_put_past_deadline_is_undone(object_folder: ObjectFolder, history: History, tmp_path: Path) -> None:
    assert put(object_folder, "a", until_ns=0) == ""
    assert not (tmp_path / "files/a").exists()
    assert history.records == []


def test_scan_ignores_hidden_and_unknown_files(object_folder: ObjectFolder, history: History, tmp_path: Path) -> None:
    object_folder.create_unleased_object("b")
    (tmp_path / "files/.garbagetruck-x").touch()
    (tmp_path / "files/nobody").touch()
    object_folder.scan()
    assert history.foreign == {"b"}
    assert list(history.records_of(Gone)) == []
    assert object_folder.keys == ("b",)
