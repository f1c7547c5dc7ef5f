"""Each reason to wait has a complete row, whose value is part of the API, and which the manual describes."""

import re
from pathlib import Path

import pytest

from garbagetruck.base.outlooks import describe_end
from garbagetruck.base.waits import PERMANENT, EndedBy, Severity, Wait, advise, get_row
from garbagetruck.cluster.machine.records import AnswerKind
from tests.unit.cli.commands import COMMANDS

RELEASED = """accepted backoff brake breaker claim contains_kept dead_letter due finished fleet_brake goes_on grace
    handler_disabled hold holder_refused kept lease no_cleanup no_worker not_yet paused released restored straggler
    sweep ticket timer unknown_handler"""
PAGE = Path(__file__).parents[3] / "docs/operations/stuck-cleanups.md"
NEVER_STUCK = {Wait.LEASE, Wait.TIMER, Wait.TICKET, Wait.GRACE, Wait.NO_CLEANUP}


def commands_in(text):
    return re.findall("`(.*?)`", text)


def test_reasons_keep_their_released_values():
    assert set(Wait) >= {*RELEASED.split(), *AnswerKind}


def test_each_reason_has_a_title_of_its_own():
    assert len({each.row.title for each in Wait} - {""}) == len(Wait)


def test_whatever_needs_an_operator_has_a_remedy():
    for wait in set(Wait) - PERMANENT:
        needs_operator = wait.row.ended_by in (EndedBy.PERSON, EndedBy.HANDLER, EndedBy.BRAKE, EndedBy.QUARANTINE)
        assert wait.row.remedy or not (needs_operator or wait.row.severity is not Severity.INFO), wait


@pytest.mark.parametrize("command", sorted({each for wait in Wait for each in commands_in(wait.row.remedy)}))
def test_remedy_is_a_command_that_exists(command):
    name, *flags = command.replace(" --", "|--").split("|")
    assert {each.split()[0] for each in flags} <= {flag for each in COMMANDS[name].params for flag in each.opts}


def test_manual_has_each_reason_with_its_title_and_commands():
    tables = PAGE.read_text(encoding="utf-8").partition("\n## Reasons")[2].partition("\n## ")[0]
    rows = [line.split(" | ") for line in tables.splitlines() if line.startswith("| `")]
    for wait in set(Wait) - NEVER_STUCK:
        ((reasons, _, what_to_do),) = (each for each in rows if f"`{wait}`" in each[0])
        assert wait.row.title in reasons.replace("_", " "), wait
        assert set(commands_in(wait.row.remedy)) <= set(commands_in(what_to_do)), wait


def test_reason_of_a_newer_node_is_shown_by_its_value():
    assert get_row("solar_flare").title == "solar flare"
    assert advise("solar_flare", "info") == ""
    assert describe_end("solar_flare", None).brief == "blocked (solar flare)"


def test_silent_holders_time_is_only_the_earliest():
    assert describe_end(Wait.SILENT, 60_000) == ("in 1m (silent) or later", "It goes in 1m or later")
