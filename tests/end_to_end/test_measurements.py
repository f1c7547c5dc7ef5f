"""`make measurements` at tiny sizes on real processes: each table gets its figures, and the page stays as it is."""

import subprocess
import sys

import pytest

from tests.architecture.checkout import ROOT
from tools.measurements import machine, page
from tools.measurements.figures import NOT_MEASURED, commands_of
from tools.measurements.tables import TABLES


@pytest.mark.long
@pytest.mark.parametrize("name", TABLES)
def test_small_run_fills_a_copy_of_the_table(name, tmp_path):
    if lacks := machine.missing(need for each in commands_of(TABLES[name], small=True) for need in each.needs):
        pytest.skip(lacks[0])  # also in CI, because only `make measurements` installs all of it
    published = [page.PAGE, page.PAGE.with_name(page.CHART)]
    before = [each.read_bytes() for each in published]
    command = [sys.executable, "-m", "tools.measurements", "--small", "--folder", tmp_path, name]
    ended = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr
    table = page.parts_of((tmp_path / "small" / page.PAGE.name).read_text())[name]
    assert NOT_MEASURED not in table
    assert (tmp_path / "small" / page.CHART).exists() == (page.CHART in table)
    assert [each.read_bytes() for each in published] == before
