"""Resolve what `pyproject.toml` asks for, and pin all of it in the requirements files.

Usage: python tools/pin_requirements.py

Each file holds exact versions, also of indirect dependencies, and no address of an index. The files are resolved
together, so that one environment can hold them all. A file leaves out what an earlier one pins.

The tools of `make deploy-check` are resolved apart, so that they cannot hold back a library of the product or of its
tests. They run with that library's pin, even if they ask for an older version.

The applications that long tests survey have an environment of their own, so their file is complete.
"""

import json
import subprocess
import sys
import tempfile
import tomllib
from itertools import chain
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
RESOLVED_APART = "tests/deploy/requirements.txt"
OWN_ENVIRONMENT = "tests/applications/requirements.txt"
HEADER = "# Written by tools/pin_requirements.py from pyproject.toml: do not edit.\n"
MARKERS = {"uvloop": "; sys_platform != 'win32'"}
"""As in pyproject.toml. The pins are resolved for Linux, and hold nothing else that another system lacks."""


def wanted() -> dict[str, list[str]]:
    """Requirements files, in the order in which they build on each other, with what each must satisfy."""
    with (ROOT / "pyproject.toml").open("rb") as file:
        project = tomllib.load(file)
    extras = project["project"]["optional-dependencies"]
    bench = extras.pop("bench")
    groups = project["dependency-groups"]
    return {
        "requirements.txt": [*project["project"]["dependencies"], *chain(*extras.values())],
        "deploy/requirements-build.txt": groups["build"],
        "tests/requirements.txt": groups["dev"],
        "cli/bench/requirements.txt": bench,
        RESOLVED_APART: groups["deploy"],
        OWN_ENVIRONMENT: groups["applications"],
    }


def resolve(requirements: list[str], constraints: dict[str, str]) -> dict[str, str]:
    """Versions by package name of everything that pip would install into an empty environment."""
    with tempfile.TemporaryDirectory(prefix="garbagetruck-pins-") as temporary:
        constraint_file = Path(temporary) / "constraints.txt"
        constraint_file.write_text(lines_of(constraints), encoding="utf-8")
        report_file = Path(temporary) / "report.json"
        command = [sys.executable, "-m", "pip", "install", "--quiet", "--dry-run", "--ignore-installed"]
        command += ["--report", str(report_file), "--constraint", str(constraint_file), *requirements]
        subprocess.run(command, check=True)
        report = json.loads(report_file.read_text(encoding="utf-8"))
    packages = (entry["metadata"] for entry in report["install"])
    return {package["name"].lower().replace("_", "-"): package["version"] for package in packages}


def lines_of(pins: dict[str, str]) -> str:
    return "".join(f"{name}=={version}{MARKERS.get(name, '')}\n" for name, version in sorted(pins.items()))


def main() -> int:
    files = wanted()
    (ROOT / OWN_ENVIRONMENT).write_text(HEADER + lines_of(resolve(files.pop(OWN_ENVIRONMENT), {})), encoding="utf-8")
    together = resolve([each for file_name in files if file_name != RESOLVED_APART for each in files[file_name]], {})
    known: dict[str, str] = {}
    for file_name, requirements in files.items():
        pins = resolve(requirements, {} if file_name == RESOLVED_APART else together)
        added = {name: version for name, version in pins.items() if name not in known}
        (ROOT / file_name).write_text(HEADER + lines_of(added), encoding="utf-8")
        known |= pins
    return 0


if __name__ == "__main__":
    sys.exit(main())
