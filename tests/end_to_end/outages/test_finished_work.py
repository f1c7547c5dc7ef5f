"""By default, an outage does not cost a running block its result, in either client."""

import asyncio
from concurrent.futures import ThreadPoolExecutor

import pytest

import garbagetruck
from tests.end_to_end.apps import refuses
from tests.integration.temporary.support import goes, holders
from tests.support.waiting import eventually, until

TICKETS = "garbagetruck/ticket"
REQUESTS = ("FindOwner", "HandOver")


def through_fault(proxy, fault, call, *arguments, **options):
    """Returns the result of a call that meets the fault, which ends once the call has repeated its request."""
    proxy.spared.add("RenewSession")  # a heartbeat would sit out the pause that the proxy asks for
    proxy.fault = fault
    proxy.asked.clear()
    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(call, *arguments, **options)
        try:
            until(lambda: result.done() or max(map(proxy.asked.count, REQUESTS)) > 1)
            assert proxy.struck
        finally:
            proxy.recover()
        return result.result()


@pytest.mark.parametrize("fault", ["outage", pytest.param("no_answer", marks=pytest.mark.long)])
def test_i21_hand_over_waits_and_leaves_one_ticket(app, proxy, admin, fault):
    with app.temp_file(grace=0, ttl=600) as file:
        file.path.write_text("result")
        ticket = through_fault(proxy, fault, file.hand_over, "1h")
    until(lambda: holders(admin, file.path) == [TICKETS])
    with admin.use(ticket, grace=0) as received:
        assert received.path.read_text() == "result"
        received.end_ticket()
    goes(file.path)


@pytest.mark.long
def test_i21_check_of_links_waits(app, proxy, admin):
    with app.temp_file() as kept, app.temp_dir(ttl=600) as work:
        kept.keep()
        (work / "link").symlink_to(kept)
        through_fault(proxy, "outage", work.hand_over, "1h")
    assert holders(admin, work.path) == [TICKETS]


@pytest.mark.parametrize("fault", ["outage", pytest.param("no_answer", marks=pytest.mark.long)])
def test_i21_use_within_an_open_block_waits(app, proxy, admin, folder, fault):
    with app.temp_dir(grace=0, ttl=600) as work:
        (work / "part").write_text("result")
        with through_fault(proxy, fault, app.use, work / "part", grace=0, ttl=600) as part:
            part.keep_as(folder / "result")
    assert (folder / "result").read_text() == "result"
    until(lambda: not holders(admin, work.path))


@pytest.mark.long
def test_use_elsewhere_and_a_program_that_fails_fast_do_not_wait(new_app, proxy, admin, monkeypatch):
    with admin.temp_file() as foreign, new_app() as app, app.temp_dir():
        proxy.fault = "outage"
        refuses("NO_LEADER", app.use, foreign.path)
        proxy.recover()
    monkeypatch.setenv("GARBAGETRUCK_FAIL_FAST", "1")
    with new_app() as app, app.temp_dir() as work:
        proxy.fault = "outage"
        refuses("NO_LEADER", work.hand_over, "1h")
        refuses("NO_LEADER|this call was not sent", app.use, work / "part")
        proxy.recover()


async def test_closing_the_client_fails_a_waiting_hand_over(proxy):
    """A task group would take a bare `CancelledError` for a cancellation, and report nothing."""
    async with garbagetruck.connect(timeout=1) as truck:

        async def send():
            async with truck.temp_file() as file:
                file.path.write_text("result")
                proxy.spared.add("RenewSession")
                proxy.fault = "outage"
                await file.hand_over("1h")

        waiting = asyncio.create_task(send())
        await eventually(lambda: proxy.asked.count("HandOver") > 1)
    with pytest.raises(garbagetruck.OutcomeUnknown, match="client was closed"):
        await waiting
