"""How the leader gives up the hosts of a handler with `when_absent = "discard"`."""

from dataclasses import replace

import pytest

from garbagetruck.cluster.api.rights import EVERYTHING
from garbagetruck.cluster.cleanup.workers import absences
from garbagetruck.cluster.cleanup.workers.handler import WorkerHandler
from garbagetruck.cluster.handlers.settings import HandlerSettingsError
from garbagetruck.cluster.machine.records import EventType, ResourceState
from tests.unit.cleanup.workplace import HOST_A, HOST_B, workplace


def discarding(driver=None):
    return workplace(absent_max="1m", when_absent="discard", driver=driver)


@pytest.mark.parametrize(
    "options",
    [{"when_absent": "discard"}, {"when_absent": "delete", "per_host": True}, {"when_absent": True, "per_host": True}],
)
def test_option_needs_per_host_and_a_known_word(options):
    with pytest.raises(HandlerSettingsError) as raised:
        WorkerHandler(options, "scratch")
    assert raised.value.key == "handlers.scratch.when_absent"


async def test_only_the_absent_host_is_given_up(monkeypatch):
    monkeypatch.setattr(absences, "RESOURCES_PER_PAGE", 2)
    async with discarding() as place:
        (await place.join(HOST_B)).stay()
        place.use(("scratch", {"path": "b", "host": HOST_B}), resource="b", grace_ms=600_000)
        place.orphans(5, HOST_A)
        await place.pass_s(60, 1)
        assert place.facts("scratch").waiting == 5
        assert place.executor.listing.list_discarding_handlers() == ("scratch",)
        await place.pass_s(10, 1)
        assert sorted(each.resource for each in place.driver.events(EventType.RESOURCE_FORGOTTEN)) == list("01234")
        assert place.driver.events(EventType.CLEANUP_CLAIMED) == []
        assert not place.machine.absent_hosts()


async def test_new_leader_lets_workers_reconnect_and_counts_on():
    async with discarding() as place:
        place.orphan(host=HOST_A)
        await place.pass_s(59, 1)
    async with discarding(place.driver) as place:
        await place.pass_s(29, 1)
        assert place.find("p").state is ResourceState.DUE
        await place.pass_s(3, 1)
        assert place.find("p") is None


async def test_i4_resource_with_a_cleanup_elsewhere_becomes_a_dead_letter():
    async with discarding() as place:
        place.use(("scratch", {"path": "r", "host": HOST_A}), ("carts", {"path": "r"}))
        await place.pass_s(100, 1)
        assert place.find().state is ResourceState.DEAD_LETTER


async def test_worker_with_too_narrow_a_grant_needs_an_operator():
    async with discarding() as place:
        (await place.join(HOST_A, replace(EVERYTHING, namespaces=("other",)))).stay()
        place.orphan(host=HOST_A)
        assert place.executor.listing.list_discarding_handlers() == ()
        await place.pass_s(100, 1)
        assert place.find("p").state is ResourceState.DEAD_LETTER
