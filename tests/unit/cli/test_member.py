"""Waiting for a member: what is printed meanwhile, and the exit code."""

from contextlib import nullcontext
from dataclasses import dataclass, field
from typing import Any

import pytest
from typer.testing import CliRunner

from garbagetruck.cli import calling
from garbagetruck.cli.app import app
from garbagetruck.cli.commands import member
from garbagetruck.cli.exits import Exit
from garbagetruck.client import Member, MemberRole, Unavailable

LEARNER = Member("n4", "a:1", "r:1", "h:1", "", "p:1", MemberRole.LEARNER)
VOTER = Member("n4", "a:1", "r:1", "h:1", "disk", "p:1", MemberRole.VOTER)
Poll = tuple[Member | None, str] | Unavailable


@dataclass
class ScriptedCluster:
    """The cluster's state at each poll; the last one repeats."""

    polls: list[Poll]
    warnings: tuple[str, ...] = field(default=())

    async def members(self) -> tuple[Member, ...]:
        poll = self.polls.pop(0) if len(self.polls) > 1 else self.polls[0]
        if isinstance(poll, Unavailable):
            raise poll
        found, warning = poll
        self.warnings = ("n2 does not answer", *([warning] if warning else []))
        return () if found is None else (found,)

    async def status(self) -> Any:
        return self

    async def add_member(self, member_id, **addresses):
        return LEARNER


@pytest.fixture
def add(monkeypatch):
    def run(*polls, timeout="1m"):
        monkeypatch.setattr(member, "POLL_S", 0)
        monkeypatch.setattr(calling, "connect", lambda *_, **__: nullcontext(ScriptedCluster(list(polls))))
        result = CliRunner().invoke(app, f"member add n4 --api a --http h --raft r --peer p --wait-timeout {timeout}")
        return result.exit_code, result.stderr.splitlines()[1:]

    return run


def test_each_reason_for_the_delay_is_printed_once(add):
    away, behind = "n4 joins: no node has come", "n4 joins: it is behind"
    polls = (LEARNER, away), (LEARNER, away), Unavailable("no leader"), (LEARNER, behind), (LEARNER, ""), (VOTER, "")
    assert add(*polls) == (Exit.DONE, [away, "no leader", behind, "n4 is a voter"])


@pytest.mark.parametrize(
    ("last", "message"),
    [
        ((LEARNER, ""), "n4 has no vote yet. The change continues"),
        (Unavailable("no leader"), "No node answers, so it is unknown whether n4 has no vote yet."),
    ],
)
def test_timeout_exits_with_unknown_outcome(add, last, message):
    code, lines = add((LEARNER, ""), last, timeout="20ms")
    assert code == Exit.UNKNOWN
    assert lines[-1].startswith(message)


def test_removed_learner_ends_wait(add):
    assert add((LEARNER, ""), (None, "")) == (
        Exit.REFUSED,
        ["The node was removed from the cluster while it was joining."],
    )
