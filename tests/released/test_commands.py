"""Every command prints the JSON that the release printed, and ends with the same exit code.

A later version may add keys, and change their order. A key that the release printed for the same line with other
answers is not new, so it must still be left out where the release left it out.
"""

import json

import pytest

from tests.released.commands import CASES, RECORD, run

COMMANDS, *LINES = map(json.loads, RECORD.read_text().splitlines())
RECORDED = {each["case"]: {"exit": each["exit"], "json": each["json"]} for each in LINES}


def paths_in(value, path=()):
    if isinstance(value, dict):
        return {found for key, each in value.items() for found in ((*path, key), *paths_in(each, (*path, key)))}
    return {found for each in value for found in paths_in(each, path)} if isinstance(value, list) else set()


def only(known, value, path=()):
    if isinstance(value, dict):
        return {key: only(known, each, (*path, key)) for key, each in value.items() if (*path, key) in known}
    return [only(known, each, path) for each in value] if isinstance(value, list) else value


@pytest.mark.parametrize(
    "case", [pytest.param(each, id=each.name, marks=[pytest.mark.long] if each.long else []) for each in CASES]
)
def test_json_matches_release(case):
    known = paths_in([RECORDED[each.name] for each in CASES if each.line == case.line])
    # As text, because 1 equals both 1.0 and True.
    now, then = (json.dumps(each, indent=1, sort_keys=True) for each in (only(known, run(case)), RECORDED[case.name]))
    assert now == then


def test_every_command_has_a_case():
    printing = [each.line for each in CASES if RECORDED[each.name]["json"]]
    assert [name for name in COMMANDS if not any(f"{line} ".startswith(f"{name} ") for line in printing)] == []


def test_every_recorded_case_runs():
    assert sorted(each.name for each in CASES) == sorted(RECORDED)
