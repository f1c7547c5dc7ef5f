"""Runs one of the applications, on a database and a folder of its own.

Each application is a program. It finds its database in `DATABASE_URL` and its folder in `MEDIA_ROOT`, and does the
actions that its arguments name: `fill`, which comes first, those of `CHANGES`, and these:

| `add_field` | a migration adds a file field, which takes over some files, and gets new ones |
| `upload`    | one more file gets a row                                                      |
| `revert`    | earlier versions of rows come back                                            |
| `show`      | every page is made, and the files on it are read                              |

Then it prints a JSON object with each path that it needs, and why:

| `row`     | a row's file field has it                       |
| `derived` | it is a thumbnail of such a file                |
| `draft`   | only a draft that is not yet published has it   |
| `history` | only an earlier version of a row has it         |
"""

import json
import os
import subprocess
import sys
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from garbagetruck.survey.places.interface import is_internal_file
from tests import programs
from tests.applications.databases import SiteDatabase

CHECKOUT = Path(__file__).parents[2]
CHANGES = ("replace", "delete", "cascade", "delete_by_sql", "roll_back")
"""The actions that leave garbage behind. Each of them can be done at least twice."""


@dataclass
class Application:
    command: list[str | Path]
    folder: Path
    database: SiteDatabase
    needed: dict[str, str] = field(default_factory=dict)
    """The ground truth after the last action."""

    def do(self, *actions):
        settings = {
            "DATABASE_URL": self.database.owner_url,
            "MEDIA_ROOT": str(self.folder),
            "PYTHONPATH": str(CHECKOUT),
        }
        done = subprocess.run(
            [*self.command, *actions],
            env=os.environ | settings | {"LC_ALL": "C.UTF-8"},
            cwd=self.folder.parent,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        self.needed = json.loads(done.stdout)

    def list_paths(self):
        paths = (str(each.relative_to(self.folder)) for each in self.folder.rglob("*") if each.is_file())
        return {each for each in paths if not is_internal_file(each)}

    def list_needed_as(self, *reasons):
        return {path for path, reason in self.needed.items() if reason in reasons}


@contextmanager
def fill_application(site, create_database, parent):
    """Yield a filled application, whose folder lies in `parent`."""
    command = _find_command(site)
    (parent / "media").mkdir()
    with create_database() as database:
        application = Application(command, parent / "media", database)
        application.do("fill", *CHANGES)
        yield application


def _find_command(site):
    """The command that runs `wagtail`, `django` or `rails`."""
    if site == "rails":
        ruby = programs.program("ruby")
        programs.program("convert")
        gems = "%w[activestorage railties pg image_processing].each { |name| gem name }"
        if subprocess.run([ruby, "-e", gems], capture_output=True, check=False).returncode:
            programs.leave_out("ruby-activestorage")
        return [ruby, Path(__file__).with_name("rails_site.rb")]
    environment = Path(sys.prefix, "applications")
    if not (environment / ".installed").exists():
        programs.leave_out("the packages of tests/applications")
    return [environment / "bin/python", "-m", f"tests.applications.{site}_site"]
