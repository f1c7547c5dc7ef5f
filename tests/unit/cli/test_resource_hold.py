"""`resource hold` says so when something may still happen in spite of the hold (I1)."""

import asyncio

import pytest
from typer.testing import CliRunner

from garbagetruck.cli.app import app
from tests.support.orphans import dead_letter, orphan
from tests.unit.api.stand import stand


@pytest.mark.parametrize("attempted", [True, False])
async def test_i1_hold_warns_of_late_attempt(attempted: bool) -> None:
    async with stand() as api:
        await orphan(api, "r", "r")
        if attempted:
            dead_letter(api, "r")
        arguments = ["resource", "hold", "r", "--reason", "audit", "--endpoints", f"127.0.0.1:{api.port}", "-o", "name"]
        placed = await asyncio.to_thread(lambda: CliRunner().invoke(app, arguments))
        assert (placed.exit_code, len(placed.stdout.split())) == (0, 1)
        assert ("may still take effect" in placed.stderr) is attempted
