"""Both clients send their calls to the leader, unless GARBAGETRUCK_PREFER_LEADER is 0."""

import pytest

from tests.end_to_end.client_drivers import Failed
from tests.end_to_end.scripted_members import granting, serve
from tests.unit.client.fake_cluster import nodes

CLIENTS_MAX = 100
"""Clients pick their first node at random. So many all miss one of three nodes in fewer than one run in 10^17."""


@pytest.fixture
def setting(request, monkeypatch):
    """Comes before `driver`, whose process inherits the variable."""
    monkeypatch.setenv("GARBAGETRUCK_PREFER_LEADER", request.param)


@pytest.fixture
async def three():
    async with nodes(3) as running:
        for node in running:
            serve(node, running)
            node.trailing = (("garbagetruck-leader", running[-1].address),)
        yield running


async def nodes_of_a_new_client(driver, three):
    await driver("connect", ",".join(each.address for each in three))
    used = [await granting(driver) for _ in range(4)]
    await driver("disconnect")
    return used


@pytest.mark.parametrize("setting", ["0", "off"], indirect=True)
async def test_clients_spread_over_all_nodes_and_stay_there(setting, driver, three):
    unused = {each.address for each in three}
    for _ in range(CLIENTS_MAX):
        first, *later = await nodes_of_a_new_client(driver, three)
        assert set(later) == {first}
        unused.discard(first)
        if not unused:
            break
    assert not unused


@pytest.mark.parametrize("setting", ["", "1"], indirect=True)
async def test_client_that_begins_at_a_follower_moves_to_the_leader(setting, driver, three):
    for _ in range(CLIENTS_MAX):
        used = await nodes_of_a_new_client(driver, three)
        if used[0] != three[-1].address:
            break
    assert used[0] != used[-1] == three[-1].address


@pytest.mark.parametrize("setting", ["never"], indirect=True)
async def test_other_value_is_refused(setting, driver, three):
    with pytest.raises((Failed, ValueError), match=r"GARBAGETRUCK_PREFER_LEADER:? is .never.; write 1 or 0"):
        await driver("connect", three[0].address)
