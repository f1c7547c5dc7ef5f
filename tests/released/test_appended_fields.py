"""A field that is appended to a record changes nothing stored while it is unset, and is stored when it is set."""

import ast
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
USE_THE_FIELD = """
from msgspec.structs import replace
from garbagetruck.cluster.machine import records
from tests.support import integrity
from tests.support.machine_driver import MachineDriver, file

assert "appended" in records.EndedLease.__struct_fields__, "the changed source was not imported"
log = MachineDriver().begin()
log.one(replace(log.acquiring(cleanup=file("a")), later=(file("b"),)))
integrity.state_of(log.machine).replace_resource(replace(log.resource(), appended=7), log.resource())
loaded = integrity.restored(log.machine)
assert loaded.resource("default", "r").appended == 7
integrity.check(loaded)
"""


def with_appended_fields(source):
    """Append a field to each record that can gain one. `MemberRecord` cannot: it is nested in other records."""
    module = ast.parse(source)
    for record in (each for each in module.body if isinstance(each, ast.ClassDef) and each.name != "Record"):
        if any(ast.unparse(each).startswith("FIELDS_ALWAYS") for each in record.body) and record.name != "MemberRecord":
            record.body += ast.parse("appended: int = 0").body
    return ast.unparse(module)


@pytest.mark.long
def test_pinned_logs_pass_with_appended_field(tmp_path):
    shutil.copytree(ROOT / "garbagetruck", tmp_path / "garbagetruck", ignore=shutil.ignore_patterns("node_modules"))
    (tmp_path / "tests").symlink_to(ROOT / "tests")
    for module in (tmp_path / "garbagetruck/cluster/machine/records").glob("*.py"):
        module.write_text(with_appended_fields(module.read_text()))
    replay = ["-m", "pytest", "--noconftest", "-p", "no:cacheprovider", "tests/released/test_logs.py", "-k", "test_i3"]
    for arguments in (["-c", USE_THE_FIELD], replay):
        done = subprocess.run([sys.executable, *arguments], cwd=tmp_path, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stdout + done.stderr
