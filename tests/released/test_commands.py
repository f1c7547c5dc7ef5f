"""Every command prints the JSON that each release printed, and ends with the same exit code.

A later version may add keys, and change their order. A key that the release printed for the same line with other
answers is not new, so it must still be left out where the release left it out.
"""

import json
import re
from functools import cache

import pytest

from tests.cluster_fixtures.releases import NEWEST
from tests.released.commands import RELEASES, record_of, run

CASES = [
    pytest.param(
        release, each, id=f"{release} {each.name}", marks=[pytest.mark.long] * (each.long or release != NEWEST)
    )
    for release, cases in RELEASES.items()
    for each in cases
]
EDITED_SENTENCE = re.compile("see `garbagetruck cleanup list[^`]*`")
"""A wrong result of the releases up to 0.7: they edited a node's sentence, which may contain a user's text."""


@cache
def read(release):
    """The commands that take `-o`, and the result of each case by its name."""
    commands, *lines = map(json.loads, record_of(release).read_text().splitlines())
    return commands, {each["case"]: {"exit": each["exit"], "json": each["json"]} for each in lines}


def paths_in(value, path=()):
    if isinstance(value, dict):
        return {found for key, each in value.items() for found in ((*path, key), *paths_in(each, (*path, key)))}
    return {found for each in value for found in paths_in(each, path)} if isinstance(value, list) else set()


def only(known, value, path=()):
    if isinstance(value, dict):
        return {key: only(known, each, (*path, key)) for key, each in value.items() if (*path, key) in known}
    return [only(known, each, path) for each in value] if isinstance(value, list) else value


def ordered(value, key=""):
    """The samples of a scan come in the order of the file system, which differs between disks."""
    if isinstance(value, dict):
        return {name: ordered(each, name) for name, each in value.items()}
    if isinstance(value, list):
        return sorted(value, key=json.dumps) if key == "samples" else [ordered(each) for each in value]
    return value


@pytest.mark.parametrize(("release", "case"), CASES)
def test_json_matches_release(release, case):
    _, recorded = read(release)
    known = paths_in([recorded[each.name] for each in RELEASES[release] if each.line == case.line])
    now, then = ordered(only(known, run(release, case))), ordered(recorded[case.name])
    # As text, because 1 equals both 1.0 and True.
    expected = EDITED_SENTENCE.sub("see `cleanup list`", json.dumps(then, indent=1, sort_keys=True))
    assert json.dumps(now, indent=1, sort_keys=True) == expected


@pytest.mark.parametrize("release", RELEASES)
def test_every_command_has_a_case(release):
    commands, recorded = read(release)
    printing = [each.line for each in RELEASES[release] if recorded[each.name]["json"]]
    assert [name for name in commands if not any(f"{line} ".startswith(f"{name} ") for line in printing)] == []


@pytest.mark.parametrize("release", RELEASES)
def test_every_recorded_case_runs(release):
    _, recorded = read(release)
    assert sorted(each.name for each in RELEASES[release]) == sorted(recorded)
