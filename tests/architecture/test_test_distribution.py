"""What running the tests in several workers relies on."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests import durations, fixed_disk, folders

GROUP = """
import pathlib, pytest

@pytest.mark.xdist_group("clusters")
@pytest.mark.parametrize("number", range(4))
def test_member(number, worker_id):
    pathlib.Path(f"{worker_id}.ran").touch()
"""


def test_the_test_runner_honours_groups(tmp_path) -> None:
    """Tests that start clusters share one worker; a test runner that ignores groups does so without a word."""
    (tmp_path / "test_group.py").write_text(GROUP)
    options = ["--disable-plugin-autoload", "-p", "xdist", "--numprocesses", "2", "--dist", "loadgroup"]
    subprocess.run([sys.executable, "-m", "pytest", *options], cwd=tmp_path, check=True)
    assert len(list(tmp_path.glob("*.ran"))) == 1


def test_record_of_durations_has_every_test_but_the_long_ones(tmp_path):
    def report(name, seconds, *marks):
        return pytest.TestReport(name, ("", 0, ""), dict.fromkeys(marks, 1), "passed", None, "call", duration=seconds)

    path, other = (
        tmp_path / "durations.txt",
        f"tests/architecture/{Path(__file__).name}::test_the_test_runner_honours_groups",
    )
    path.write_text(f"3.00 1 {other}\n3.00 1 tests/gone.py::test_gone\n3.00 1 a.py::test_now_quick\n")
    ran = [
        report("a.py::test_now_quick", 0.01),
        report("a.py::test_slow[a b]@group", 1.0),
        report("a.py::test_slow[c]@group", 3.0),
        report("a.py::test_slow[large]@group", 90.0, "long"),
        report("tests/end_to_end/b.py::test_quick", 0.01),
    ]
    durations.record(durations.measured(ran), path)
    recorded = durations.recorded(path)
    assert {name: (*each, durations.is_slow(name, recorded)) for name, each in recorded.items()} == {
        other: (3.0, 1, True),
        "a.py::test_now_quick": (0.01, 1, False),
        "a.py::test_slow": (4.0, 2, True),
        "tests/end_to_end/b.py::test_quick": (0.01, 1, True),
    }


@pytest.mark.parametrize(("mounted", "stays"), [(r"a\040b/disk", True), (r"a\040b", True), (r"a\040bc", False)])
def test_folder_with_a_mount_is_not_emptied(mounted, stays, tmp_path, monkeypatch):
    (disk := tmp_path / "a b/disk").mkdir(parents=True)
    parent = str(tmp_path.resolve()).replace(" ", r"\040")
    (tmp_path / "mounts").write_text(f"36 35 98:0 / {parent}/{mounted} rw - ext4 /dev/loop0 rw\n")
    monkeypatch.setattr(folders, "MOUNTS", tmp_path / "mounts")
    folders.empty(disk.parent)
    assert (disk.parent.exists(), disk.exists()) == (True, stays)


def test_every_process_sees_the_fixed_disk(tmp_path):
    """Also one with a search path of its own, as a release's code has."""
    program = "import shutil; print(*shutil.disk_usage('.')[::2])"
    said = subprocess.check_output([sys.executable, "-I", "-c", program], cwd=tmp_path, text=True)
    fixed = (fixed_disk.TOTAL_BYTES, fixed_disk.FREE_BYTES)
    assert shutil.disk_usage(tmp_path)[::2] == fixed
    assert tuple(map(int, said.split())) == fixed, "make installs it into .venv: run `make pytest` once"
    assert shutil.disk_usage("/proc").total == 0, "another file system is real"
