"""`make measurements` at a tiny size on real processes: a table gets its figures, and the page stays as it is."""

import subprocess
import sys

import pytest

from tests.architecture.checkout import ROOT
from tools.measurements import page
from tools.measurements.figures import NOT_MEASURED


@pytest.mark.long
def test_small_run_fills_a_copy_of_the_table(tmp_path):
    name = "workers"
    published = [page.PAGE, page.PAGE.with_name(page.CHART)]
    before = [each.read_bytes() for each in published]
    command = [sys.executable, "-m", "tools.measurements", "--small", "--folder", tmp_path, name]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr
    table = page.parts_of((tmp_path / "small" / page.PAGE.name).read_text())[name]
    assert NOT_MEASURED not in table
    assert [each.read_bytes() for each in published] == before
