"""What counts as a change of a file."""

import os
from pathlib import Path

import pytest

from garbagetruck.base.following import COMPARED_BYTES_MAX, fingerprint_files


@pytest.fixture
def file(tmp_path):
    (tmp_path / "key").write_text("one")
    return tmp_path / "key"


def test_reading_is_no_change(file):
    files = [file, file.parent, file.with_name("missing")]
    before = fingerprint_files(files)
    file.read_text()
    assert fingerprint_files(files) == before


def test_touch_is_a_change(file):
    before = fingerprint_files([file])
    os.utime(file, (1, 1))
    assert fingerprint_files([file]) != before


def test_rename_is_a_change(file):
    before = fingerprint_files([file])
    (new := file.with_name("new")).write_text("one")
    new.replace(file)
    assert fingerprint_files([file]) != before


def test_swapped_link_is_a_change(tmp_path):
    for name in ("old", "new"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "key").write_text("one")
        (tmp_path / f"{name}-link").symlink_to(name)
    files = [tmp_path / "old-link" / "key"]
    before = fingerprint_files(files)
    (tmp_path / "new-link").replace(tmp_path / "old-link")
    assert fingerprint_files(files) != before


def test_rewrite_within_one_timestamp_is_a_change(file, monkeypatch):
    status = file.stat()
    monkeypatch.setattr(Path, "stat", lambda *_, **__: status)
    before = fingerprint_files([file])
    file.write_text("two")
    assert fingerprint_files([file]) != before


def test_vanishing_and_returning_are_changes(file):
    before = fingerprint_files([file])
    file.unlink()
    missing = fingerprint_files([file])
    file.write_text("one")
    assert before != missing != fingerprint_files([file])


def test_large_file_is_followed_unread(file, monkeypatch):
    monkeypatch.delattr(Path, "read_bytes")
    os.truncate(file, COMPARED_BYTES_MAX + 1)
    before = fingerprint_files([file])
    os.truncate(file, COMPARED_BYTES_MAX + 2)
    assert fingerprint_files([file]) != before


def test_pipe_keeps_its_content():
    ours, theirs = os.pipe()
    with os.fdopen(theirs, "wb") as writer:
        writer.write(b"one")
    with os.fdopen(ours, "rb") as reader:
        fingerprint_files([Path(f"/dev/fd/{ours}")])
        assert reader.read() == b"one"
