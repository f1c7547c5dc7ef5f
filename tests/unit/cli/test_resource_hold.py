"""`resource hold` says so when something may still happen in spite of the hold (I1)."""

import asyncio

import pytest
from msgspec.structs import replace
from typer.testing import CliRunner

from garbagetruck.cli.app import app
from garbagetruck.cluster.machine.features import LEVEL_NEWEST
from garbagetruck.cluster.machine.operations import BoundStories, RegisterMember
from tests.support.orphans import dead_letter, orphan
from tests.unit.api.stand import NODES, stand


@pytest.mark.parametrize("attempted", [True, False])
async def test_i1_whoever_places_a_hold_is_warned_of_an_attempt_that_may_still_land(attempted: bool) -> None:
    async with stand() as api:
        api.gateway.apply(*(RegisterMember(replace(node, feature_level=LEVEL_NEWEST)) for node in NODES))
        api.gateway.apply(BoundStories(0, "", "ann", 3_600_000))
        await orphan(api, "r", "r")
        if attempted:
            dead_letter(api, "r")
        arguments = ["resource", "hold", "r", "--reason", "audit", "--endpoints", f"127.0.0.1:{api.port}", "-o", "name"]
        placed = await asyncio.to_thread(lambda: CliRunner().invoke(app, arguments))
        assert (placed.exit_code, len(placed.stdout.split())) == (0, 1)
        assert ("may still land" in placed.stderr) is attempted
