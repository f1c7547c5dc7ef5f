"""Everything that a release offered is still there."""

import json
import lzma
from functools import cache
from importlib import import_module
from pathlib import Path

import pytest

from tests.released.surface import surface

RECORDS = {
    path.parent.name: json.loads(lzma.decompress(path.read_bytes()))
    for path in sorted(Path(__file__).parent.glob("*/surface.json.xz"))
}
today = cache(surface)


@pytest.mark.parametrize("part", ["commands", "settings", "metrics", "python"])
@pytest.mark.parametrize("release", RECORDS)
def test_released_names_exist(release, part):
    assert RECORDS[release][part]
    assert sorted(set(RECORDS[release][part]) - set(today()[part])) == []


def test_released_modules_import():
    names = {name for each in RECORDS.values() for name in each["modules"]}
    assert len(names) > 400
    for name in sorted(names):
        import_module(name)
