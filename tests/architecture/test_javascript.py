"""Every JavaScript file passes the linter, and all but the tests pass the type check, unless it is older than both.

The checks run in a copy, because Node.js looks for packages beside the code, and make installs them in the environment.
"""

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.architecture.checkout import ROOT
from tests.programs import leave_out, node_modules, program

SETTINGS = ROOT / "tools/javascript"
UNCHECKED = {line for line in (SETTINGS / "unchecked.txt").read_text().splitlines() if not line.startswith("#")}
LAST_COMMIT_WITHOUT_CHECKS = "5cb3d20d"
SCRIPTS = ("*.js", "*.mjs", "*.cjs", "*.jsx", "*.ts", "*.mts", "*.cts", "*.tsx")


def files_like(*patterns):
    """The checkout's files, including those that are not committed yet."""
    command = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", *patterns]
    names = subprocess.check_output(command, cwd=ROOT, text=True).split("\0")
    return [name for name in names if (ROOT / name).is_file()]


@pytest.fixture
def copy(tmp_path):
    """The checkout's JavaScript, with its packages and the settings of the checks."""
    for name in files_like(*SCRIPTS, "*.json"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        header = b"// @ts-nocheck\n" if name in UNCHECKED else b""  # a checked file may import it
        (tmp_path / name).write_bytes(header + (ROOT / name).read_bytes())
    for name in ("biome.jsonc", "tsconfig.json"):
        shutil.copy(SETTINGS / name, tmp_path)
    (tmp_path / "node_modules").symlink_to(node_modules("javascript"))
    (tmp_path / "client/node/node_modules").symlink_to(node_modules("node"))
    return tmp_path


def complaints(folder, tool, *arguments):
    """What a tool prints if it fails, and otherwise nothing."""
    command = [program("node"), f"node_modules/.bin/{tool}", *arguments]
    ran = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    return f"{tool} exits with {ran.returncode}:\n{ran.stdout}{ran.stderr}" if ran.returncode else ""


def lint(folder, names):
    if not names:
        return ""
    return complaints(folder, "biome", "lint", "--error-on-warnings", "--colors=off", *names)


def check_types(folder, names):
    sources = [name for name in names if not is_test(Path(name))]
    if not sources:
        return ""
    (folder / "sources.json").write_text(json.dumps({"extends": "./tsconfig.json", "files": sources}))
    return complaints(folder, "tsc", "--project", "sources.json")


def is_test(path):
    return path.parts[0] == "tests" or path.name.startswith("test_") or ".test" in path.suffixes


@pytest.mark.parametrize("check", [lint, check_types])
def test_new_files_pass(copy, check):
    said = check(copy, [name for name in files_like(*SCRIPTS) if name not in UNCHECKED])
    assert not said, said


def test_only_old_files_are_unchecked():
    command = ["git", "ls-tree", "-r", "--name-only", LAST_COMMIT_WITHOUT_CHECKS]
    listed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    if listed.returncode:
        leave_out(f"commit {LAST_COMMIT_WITHOUT_CHECKS} in git's history")
    assert UNCHECKED - set(listed.stdout.splitlines()) == set()


GOOD = """
"use strict";
const { status } = require("@grpc/grpc-js");
const { invalid } = require("./error");

/** @param {string} field */
exports.refuse = (field) => invalid(field, `${status.OK} ${process.pid}`);
"""
SAMPLES = {
    "client/node/good.js": GOOD,
    "client/node/untyped.js": "exports.twice = (number) => 2 * number;",
    "examples/typo.mjs": 'import { tempDir } from "garbagetruck-cluster";\nawait tempDir((work) => work.pth);',
    "tests/untyped.js": "exports.twice = (number) => 2 * number;",
    "tests/undeclared.js": "consol.log(1);",
}


@pytest.mark.long
def test_checks_find_planted_mistakes_and_nothing_else(copy):
    for name, text in SAMPLES.items():
        (copy / name).write_text(text)
    linted = lint(copy, SAMPLES)
    assert [name for name in SAMPLES if name in linted] == ["tests/undeclared.js"], linted
    _, untyped, typo = check_types(copy, SAMPLES).splitlines()
    assert untyped.startswith("client/node/untyped.js")
    assert "'pth' does not exist" in typo
