"""A follower gets the outcome of a forwarded operation before it has applied the entry."""

import pytest

from garbagetruck.cluster.errors import NoLeader
from tests.unit.api.erasing.site import CANCELLED, WAITING, served
from tests.unit.api.stand import refusal


@pytest.fixture
async def follower(site, monkeypatch):
    """A site whose operations go to a leader, and reach its own machine only at its next read."""
    gateway = site.api.gateway
    read = gateway.read
    unapplied = []

    async def forward(operations, **_):
        unapplied.extend(operations)
        return leader.api.gateway.apply(*operations)

    async def catch_up_and_read(*arguments, **options):
        while unapplied:
            gateway.apply(unapplied.pop(0))
            if site.loses_leader:
                raise NoLeader("the leader has died")
        return await read(*arguments, **options)

    site.loses_leader = False
    async with served(site.root.with_name("leader")) as leader:
        await site.lease("photo", "a")
        leader.api.gateway.apply(*gateway.submitted)
        monkeypatch.setattr(gateway, "submit", forward)
        monkeypatch.setattr(gateway, "read", catch_up_and_read)
        yield site


async def test_i20_a_follower_answers_with_the_effect_of_the_call(follower):
    assert (await follower.erase("photo")).state == WAITING
    assert (await follower.cancel("photo")).state == CANCELLED


async def test_a_mark_that_cannot_be_read_back_is_an_unknown_outcome(follower):
    follower.loses_leader = True
    assert (await refusal(follower.erase("photo"))).reason == "OUTCOME_UNKNOWN"
    assert follower.resource("photo").erasure_id
