"""With `fail_fast`, both clients stop waiting for a cluster that is down, and make up for it afterwards."""

import re
import sys

import pytest

from tests.end_to_end.apps import Program, refuses
from tests.end_to_end.client_drivers import Failed, ProcessDriver
from tests.integration.temporary.support import goes, holders, sent
from tests.support.waiting import eventually, until

long = pytest.mark.long
AT_ONCE = "the cluster is down, so this call was not sent"
ENDS = {"EndTicket", "Release", "BatchRelease"}


@pytest.fixture(autouse=True)
def _fail_fast(admin, monkeypatch):
    monkeypatch.setenv("GARBAGETRUCK_FAIL_FAST", "1")


def go_down(app, proxy):
    proxy.fault = "outage"
    refuses("NO_LEADER", app.temp_file)
    refuses(AT_ONCE, app.temp_file)
    proxy.asked.clear()


def ends(proxy):
    return [each for each in proxy.asked if each in ENDS]


def test_i15_ticket_and_lease_end_in_order_after_the_outage(app, proxy, admin):
    ticket, path = sent(admin)
    with app.use(ticket, grace=0) as received:
        go_down(app, proxy)
        refuses(AT_ONCE, app.use, path)
        refuses(AT_ONCE, app.use, ticket)
        received.end_ticket()
    assert set(proxy.asked) <= {"Check", "ListMembers", "RenewSession", "AttachSession"}
    assert len(holders(admin, path)) == 2
    proxy.fault = ""
    until(lambda: not holders(admin, path))
    assert ends(proxy) == ["EndTicket", "Release"]
    app.temp_file().leave()


@long
def test_end_of_the_program_tries_once_more(app, proxy, admin):
    ticket, path = sent(admin)
    with app.use(ticket, ttl=600) as received:
        go_down(app, proxy)
        received.end_ticket()
    proxy.asked.clear()
    until(lambda: "ListMembers" in proxy.asked)  # so the next probe comes after the program's last statement
    app.process.stdin.close()
    proxy.fault = ""
    assert app.process.wait(30) == 0
    assert holders(admin, path) == []


@long
def test_program_ends_although_the_outage_lasts(app, proxy, admin):
    ticket, path = sent(admin)
    with app.use(ticket) as received:
        go_down(app, proxy)
        proxy.fault = "silence"
        received.end_ticket()
    app.process.stdin.close()
    assert app.process.wait(20) == 0
    assert "garbagetruck/ticket" in holders(admin, path)
    assert any("could not be ended yet" in each for each in app.warnings)


@long
def test_keep_as_and_its_copy_wait_for_the_cluster(app, proxy, admin, folder):
    ticket, path = sent(admin)
    with app.use(ticket, grace=0) as file:
        go_down(app, proxy)
        refuses("NO_LEADER", file.hand_over, "1h")
        app.process.tell(["call", [0, "keep_as", folder / "result"], {}, {}, "/"])
        until(lambda: proxy.asked.count("FindOwner") > 1)  # it asks whether the source is being erased
        proxy.spared.add("FindOwner")
        until(lambda: proxy.asked.count("Keep") > 1)
        proxy.fault = ""
        assert "error" not in app.process.said()
        file.end_ticket()
    assert (folder / "result").read_text() == "sent"
    goes(path)


@long
def test_cluster_that_answers_is_not_down(app, proxy):
    app.temp_file().leave()
    proxy.fault = "outage"
    for proxy.outage_reason in ("OVERLOADED", "RATE_LIMITED", "HANDLER_DISABLED", "OVERLOADED"):
        refuses(proxy.outage_reason, app.temp_file)


def test_it_is_off_by_default_and_named_once(app, proxy, monkeypatch):
    monkeypatch.setenv("GARBAGETRUCK_FAIL_FAST", "maybe")
    refuses("GARBAGETRUCK_FAIL_FAST: is .maybe.; write 1 or 0", app.temp_file)
    monkeypatch.setenv("GARBAGETRUCK_FAIL_FAST", "")
    app.temp_file().leave()
    proxy.fault = "outage"
    hints = []
    for _ in range(7):
        refuses("NO_LEADER", app.temp_file)
        hints.append(sum("GARBAGETRUCK_FAIL_FAST=1" in each for each in app.warnings))
    assert (hints[1], hints[-1]) == (0, 1)


@long
@pytest.mark.parametrize(("language", "fault"), [("python", "silence"), ("node", "cut"), ("node", "silence")])
async def test_leases_and_sessions(language, fault, command_of, proxy, admin, monkeypatch):
    async def error_of(*command, **options):
        with pytest.raises(Failed) as raised:
            await driver(*command, **options)
        return str(raised.value)

    monkeypatch.delenv("GARBAGETRUCK_FAIL_FAST")
    name = f"{language}-{fault}"
    async with ProcessDriver.running(*command_of(language)) as driver:
        await driver("connect", proxy.address, timeoutMs=2_000, failFast=True)
        await driver("open", 600_000)
        await driver("acquire", name)
        await driver.enter(f"{name}/block")
        proxy.fault = fault
        await error_of("acquire", "short", ttlMs=9_000, timeoutMs=300)
        assert AT_ONCE not in await error_of("acquire", "whole timeout", ttlMs=9_000)
        assert re.match(f"unavailable.*{AT_ONCE}", await error_of("acquire", "alone", ttlMs=9_000))
        assert AT_ONCE in await error_of("acquire", "in the session")
        assert AT_ONCE in await error_of("open", 9_000)
        assert AT_ONCE not in await error_of("acquire", "own timeout", timeoutMs=300)
        await driver.leave(f"{name}/block")
        await driver("close")
        assert holders(admin, name)
        proxy.fault = ""
        await eventually(lambda: not holders(admin, name) and not holders(admin, f"{name}/block"))
        await driver("acquire", "afterwards", ttlMs=9_000)


FOR_EACH_REQUEST = """
import json, os, sys, garbagetruck

def request():
    try:
        with garbagetruck.connect_sync() as truck, truck.session():
            return "ok"
    except garbagetruck.Unavailable as error:
        return error.message

for line in sys.stdin:
    if json.loads(line) != "fork":
        print(json.dumps(request()), flush=True)
    elif os.fork() == 0:
        print(json.dumps(request()), flush=True)
        os._exit(0)
    else:
        assert os.wait()[1] == 0
"""


@long
def test_clients_of_one_process_share_what_they_know(proxy):
    def request(how=None):
        server.tell(how)
        return server.said()

    proxy.fault = "outage"
    with Program([sys.executable, "-c", FOR_EACH_REQUEST]) as server:
        assert AT_ONCE not in request()
        assert AT_ONCE in request()
        proxy.fault = ""
        until(lambda: request() == "ok")
        proxy.fault = "outage"
        until(lambda: AT_ONCE in request())
        assert "not now" in request("fork")  # the probe has stopped, so the child can use gRPC
        until(lambda: AT_ONCE in request())
        assert server.rest() == []
