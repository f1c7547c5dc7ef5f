"""A secret is found anywhere in a file, also across block boundaries."""

from pathlib import Path

import pytest

from garbagetruck.chaos.processes.secrecy import BLOCK_BYTES, find_files_containing

SECRET = b"open sesame"


@pytest.mark.parametrize("before", [0, 1, BLOCK_BYTES - len(SECRET), BLOCK_BYTES - 3, BLOCK_BYTES, 2 * BLOCK_BYTES - 1])
def test_file_containing_secret_is_reported(tmp_path: Path, before: int) -> None:
    (tmp_path / "n1").mkdir()
    (tmp_path / "n1/log").write_bytes(b"x" * before + SECRET + b"y")
    (tmp_path / "n1/other").write_bytes(b"x" * before + SECRET[:-1] + b"y")
    assert list(find_files_containing(tmp_path, SECRET)) == ["n1/log"]


def test_files_without_secret_are_not_reported(tmp_path: Path) -> None:
    (tmp_path / "empty").touch()
    (tmp_path / "gone").symlink_to(tmp_path / "nowhere")
    assert list(find_files_containing(tmp_path, SECRET)) == []
