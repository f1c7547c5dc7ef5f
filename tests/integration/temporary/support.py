"""What the tests of temporary things share."""

import os
import subprocess
import sys
import textwrap
from dataclasses import dataclass
from pathlib import Path

import garbagetruck
from tests.support.waiting import until
from tests.unit.api.callers import token


@dataclass
class Node:
    api: str
    files: Path
    flat: Path
    """A root without `directories`."""

    def client(self, name="admin", **options):
        return garbagetruck.connect_sync(self.api, token=token(name), timeout=30, **options)


def goes(thing):
    until(lambda: not os.path.lexists(thing))


def holders(admin, resource):
    return sorted(each.holder for each in admin.list_leases(resource=resource))


def python(source, **options):
    return subprocess.Popen(
        [sys.executable, "-c", textwrap.dedent(source)], text=True, stdout=subprocess.PIPE, **options
    )


def contents(root):
    return sorted(each for each in root.rglob("*") if not each.name.startswith(".garbagetruck-"))


def standing(admin, path, handler="file"):
    return admin.inspect_targets([garbagetruck.Cleanup(handler, path=path)])[0].standing.value
