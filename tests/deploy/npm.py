"""Runs the commands with which a user installs the Node.js client."""

import os
import re
import shutil
import sys
from pathlib import Path

from tests.architecture.checkout import ROOT
from tests.deploy.files import run
from tests.programs import program

QUIET = {"prefer_offline": "true", "audit": "false", "fund": "false", "update_notifier": "false"}

EXPRESS = "express@5.3.0 multer@2.5.0"


def shell(*commands, cwd, **variables):
    """`garbagetruck` is that of the checkout, unless `PATH` names another."""
    path = [variables.pop("PATH", Path(sys.executable).parent), program("npm").parent, *os.get_exec_path()]
    variables |= {f"npm_config_{name}": value for name, value in QUIET.items()} | {"PATH": ":".join(map(str, path))}
    return run("bash", "-ec", "\n".join(commands), cwd=cwd, env=os.environ | variables)


def install_example(example, script, folder):
    """Copy an example to `folder`, and run the npm commands of its script's first comment."""
    left_behind = shutil.ignore_patterns("node_modules", "package-lock.json", "*.tgz")
    shutil.copytree(ROOT / example, folder, ignore=left_behind, dirs_exist_ok=True)
    shell(*re.findall(r"(?m)^//   (.*\bnpm .*)", (folder / script).read_text()), cwd=folder)
    assert (folder / "package.json").read_text() == (ROOT / example / "package.json").read_text()
    return folder
