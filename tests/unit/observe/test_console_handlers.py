"""The page of handlers: their states, workers and absent hosts, and what it says when it cannot know them."""

import asyncio

import pytest

from garbagetruck.cluster.errors import FeatureNotEnabled
from garbagetruck.cluster.observe.console import pages
from garbagetruck.v1.cleanup_pb2 import AbsentHost, Handler, ListHandlersResponse, Worker
from tests.support.console import GRANTS, HOSTILE, MARKUP, TOKENS
from tests.unit.api.stand import closed
from tests.unit.observe.site import served


def leader_has(site, *handlers):
    async def answer(*_, **__):
        return ListHandlersResponse(handlers=handlers)

    site.api.workers.call = answer


def scratch(*workers, absent=(), **fields):
    hosts = [AbsentHost(host=each, waiting=7) for each in absent]
    counts = {"worker_count": len(workers), "absent_host_count": len(hosts)}
    return Handler(name="scratch", kind="worker", per_host=True, workers=workers, absent_hosts=hosts, **counts | fields)


@pytest.mark.parametrize(
    ("handler", "told"),
    [
        (Handler(name="a", kind="file", waiting=1_200, running=4), "a file ready 1,200 4"),
        (Handler(name="a", waiting=3), "a unknown not configured 3"),
        (Handler(name="a", kind="sql", disabled_because="no primary"), "disabled no primary"),
        (Handler(name="a", kind="s3", breaker_open=True), "breaker open"),
        (scratch(waiting=7, waiting_for_worker=7), "no worker 7 (7 without a worker)"),
        (scratch(Worker(name="w"), absent=["h2"], waiting=9, waiting_for_worker=7), "lacks workers 9 (7 without"),
        (scratch(Worker(name="w", contested=True)), "host id used twice"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
async def test_handler_shows_its_worst_state(site, handler, told):
    leader_has(site, handler)
    assert told in (await site.get("/handlers")).text


async def test_worker_and_host_names_are_escaped(site):
    workers = [Worker(name=each, host=each, grant=each, namespaces=[each]) for each in HOSTILE]
    leader_has(site, scratch(*workers, absent=HOSTILE), Handler(name=MARKUP, disabled_because=MARKUP))
    page = await site.get("/handlers")
    assert page.text.count(MARKUP) == 7
    assert ("<marquee" in page.body, "\u202e" in page.body) == (False, False)


async def test_truncated_worker_list_shows_contested_first(site):
    workers = [Worker(name=f"w{number:03}", contested=number == 149) for number in range(150)]
    leader_has(site, scratch(*workers, absent=["h1"], absent_host_count=300), Handler(name="other", kind="file"))
    text = (await site.get("/handlers")).text
    assert ("first 8 of 150" in text, "first 1 of 300" in text, "w149 gets no tasks" in text) == (True, True, True)
    text = (await site.follow("/handlers", "name=scratch")).text
    assert ("first 100 of 150" in text, "other file" in text) == (True, False)


async def test_absent_worker_notice_links_to_handler(site):
    site.api.peers.local_status, site.facts = site.status, {"absent_workers": (("scratch", 7),)}
    leader_has(site, scratch(absent=["h1"]))
    assert (await site.get("/")).text.startswith("No worker")
    assert "Absent hosts of scratch" in (await site.follow("/", "/handlers?name=scratch")).text


async def test_refused_reload_is_shown_on_handlers_page(site):
    site.api.peers.local_status, site.facts = site.status, {"handlers_problem": "line 3 is no TOML"}
    leader_has(site, scratch())
    assert "n1: line 3 is no TOML" in (await site.get("/handlers")).text
    assert "no handler of this name." in (await site.get("/handlers?name=new")).text


@pytest.mark.parametrize(("error", "told"), [(None, "did not answer"), (FeatureNotEnabled("it is old"), "it is old")])
async def test_leader_failure_is_not_shown_as_no_handlers(site, monkeypatch, error, told):
    async def answer(*_, **__):
        if error:
            raise error
        await asyncio.Event().wait()

    monkeypatch.setattr(pages, "ANSWER_WAIT_S", 0.01)
    site.api.workers.call = answer
    page = await site.get("/handlers")
    assert (page.status, told in page.text, "no handler" in page.text) == (200, True, False)


@pytest.mark.parametrize(("role", "sees_all"), [("viewer", True), ("operator", False), ("monitor", False)])
async def test_limited_grant_sees_no_false_zero_counts(tmp_path, role, sees_all):
    async with served(closed(tmp_path, GRANTS)) as site:
        leader_has(site, scratch(Worker(name="web-3/4711")))
        text = (await site.post("/login", {"token": TOKENS[role], "then": "/handlers"})).text
        assert site.status().access.refusals == ()
    assert "scratch worker, for each host" in text
    assert ("web-3" in text, "Waiting" in text, "no worker" in text) == (sees_all, sees_all, False)
