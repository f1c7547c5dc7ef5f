"""Many dead letters settled by one command: whatever happens in the middle, its report and its exit code are true."""

import asyncio
import json
from collections.abc import Sequence

import pytest
from typer.testing import CliRunner, Result

from garbagetruck.cli.app import app
from garbagetruck.cli.commands import cleanup
from garbagetruck.cluster.errors import OutcomeUnknown
from garbagetruck.cluster.machine.records.operations import ClientOperation
from garbagetruck.cluster.machine.records.outcomes import Outcome
from tests.support.orphans import dead_letter, orphan
from tests.unit.api.stand import Stand, stand


async def with_dead_letters(api: Stand, number: int) -> None:
    for each in range(number):
        await orphan(api, f"r/{each}", f"r/{each}")
        dead_letter(api, f"r/{each}")


async def retry_all(api: Stand, *flags: str) -> Result:
    """In a thread: the command has a loop of its own."""
    arguments = ["cleanup", "retry", "--all", "--yes", "--timeout", "30s", "-o", "json", *flags]
    return await asyncio.to_thread(
        lambda: CliRunner().invoke(app, [*arguments, "--endpoints", f"127.0.0.1:{api.port}"])
    )


async def test_i11_interrupted_settle_fails_then_resumes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(cleanup, "BATCH_ITEMS_MAX", 2)
    async with stand() as api:
        await with_dead_letters(api, 5)
        submit = api.gateway.submit

        async def submit_once(operations: Sequence[ClientOperation], *, timeout_s: float) -> Sequence[Outcome]:
            outcomes = await submit(operations, timeout_s=timeout_s)
            api.gateway.failure = OutcomeUnknown("the leader is gone")
            return outcomes

        monkeypatch.setattr(api.gateway, "submit", submit_once)
        monkeypatch.setattr("garbagetruck.client.connection.connection.LAST_ATTEMPT_S_MIN", 60)  # no retries
        broken = await retry_all(api)
        assert broken.exit_code in {3, 7}, broken.output
        reported = json.loads(broken.stdout)
        assert (reported["chosen"], reported["settled"], reported["refused"]) == (5, 2, 0)
        assert "did not finish. Run it again" in broken.stderr
        monkeypatch.setattr(api.gateway, "submit", submit)
        api.gateway.failure = None
        again = await retry_all(api)
        assert (again.exit_code, json.loads(again.stdout)["settled"]) == (0, 3)


async def test_retry_all_fails_while_more_remain(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cleanup, "CHOSEN_MAX", 3)
    async with stand() as api:
        await with_dead_letters(api, 5)
        first, second = await retry_all(api), await retry_all(api)
        assert (first.exit_code, json.loads(first.stdout)["more"]) == (1, True)
        assert (second.exit_code, json.loads(second.stdout)["settled"]) == (0, 2)


async def test_i11_limit_bounds_settled_count() -> None:
    async with stand() as api:
        await with_dead_letters(api, 5)
        some, rest = await retry_all(api, "--limit", "2"), await retry_all(api)
        assert (some.exit_code, json.loads(some.stdout)["settled"], json.loads(some.stdout)["more"]) == (0, 2, True)
        assert (rest.exit_code, json.loads(rest.stdout)["settled"]) == (0, 3)
