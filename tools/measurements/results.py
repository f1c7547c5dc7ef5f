"""Saves the result of each command, and finds it again only for the same code on the same kind of machine.

The code is known by its content, and not by its commit. So an uncommitted change counts, and a change to the manual
or to the wording of a table costs no result.
"""

import hashlib
import json
import os
import re
from dataclasses import asdict, dataclass
from pathlib import Path

from tools.measurements import ROOT
from tools.measurements.commands import Command, Row

MEASURED_FOLDERS = (
    "chaos",
    "cli",
    "client",
    "cluster",
    "examples/disaster",
    "garbagetruck",
    "proto",
    "storage",
    "survey",
    "testing",
)
NOT_CODE = {"__pycache__", "node_modules"}
DIGEST_CHARACTERS = 12


def code_digest(root: Path = ROOT) -> str:
    paths = [root / "requirements.txt"]
    for folder in MEASURED_FOLDERS:
        for parent, folders, names in os.walk(root / folder):  # it follows no links
            folders[:] = set(folders) - NOT_CODE
            paths += [Path(parent, name) for name in names if not name.endswith(".md") and not name.startswith(".")]
    return _digest([(str(path.relative_to(root)), _content(path)) for path in sorted(paths)])


@dataclass(frozen=True, slots=True)
class Result:
    rows: list[Row]
    took_s: float
    was_busy: bool
    """Other work used the processors when the command began."""


@dataclass(frozen=True, slots=True)
class Results:
    folder: Path
    code: str
    machine: str

    def path(self, command: Command, suffix: str) -> Path:
        """A file of this command. Other arguments give another name, as does a change to a script that they name."""
        scripts = [_content(ROOT / each) for each in command.arguments if each.endswith(".py")]
        name = re.sub(r"\W+", "-", command.name)
        folder = self.folder / _digest([self.code, self.machine])
        return folder / f"{name}-{command.round}-{_digest([command.line, scripts])}{suffix}"

    def find(self, command: Command) -> Result | None:
        path = self.path(command, ".json")
        return Result(**json.loads(path.read_bytes())) if path.exists() else None

    def save(self, command: Command, result: Result) -> None:
        """An interruption leaves either the whole result or none."""
        draft = self.path(command, ".draft")
        draft.parent.mkdir(parents=True, exist_ok=True)
        draft.write_text(json.dumps(asdict(result), indent=1) + "\n", encoding="utf-8")
        draft.replace(draft.with_suffix(".json"))

    def forget(self, command: Command) -> None:
        self.path(command, ".json").unlink(missing_ok=True)


def _content(path: Path) -> str:
    return hashlib.sha256(path.read_bytes()).hexdigest()


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:DIGEST_CHARACTERS]
