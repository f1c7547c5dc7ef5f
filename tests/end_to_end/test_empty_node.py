"""One of a client's addresses is an empty node that waits to join."""

import asyncio
from urllib.request import ProxyHandler, build_opener

import pytest

from tests.cluster_fixtures.command_line import Line
from tests.cluster_fixtures.local import LocalCluster
from tests.support.waiting import eventually

pytestmark = pytest.mark.long

TRIES = 12
"""A client begins with a random address."""


@pytest.fixture(scope="module")
def growing(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("growing"), nodes=1, spare=2) as cluster:
        Line(cluster)("lease acquire early --ttl 1h")
        Line(cluster)("namespace set shop")
        cluster.add("n2", 2, knowing=["n1"])
        cluster.serve("n2", "--join")
        asyncio.run(cluster.until_status("n2", lambda status: not status.nodes))
        yield cluster


def test_commands_show_a_members_answer(growing):
    line = Line(growing)
    assert {line.json("status", exits=None)["leader"] for _ in range(TRIES)} == {"n1"}
    assert {line.name("member list") for _ in range(3)} == {"n1"}


async def test_stale_reads_come_from_a_member(growing, driver):
    for _ in range(TRIES):
        await driver("connect", growing.endpoints, timeoutMs=30_000)
        assert "shop" in [each["name"] for each in await driver("listed", "namespaces", stale=True)]
        await driver("disconnect")


async def test_a_watch_does_not_begin_at_the_empty_nodes_index(growing, driver):
    await driver("connect", growing.endpoints, timeoutMs=30_000)
    await driver("listed", "namespaces")  # the client now knows the leader, and would rather watch elsewhere
    await driver("watch", allNamespaces=True)

    async def sees_something():
        await driver("acquire", "late", ttlMs=3_600_000, holder="tester")
        return await driver("seen")

    await eventually(sees_something, period_s=0.2)
    assert "early" not in [each["resource"] for each in await driver("seen")]


@pytest.mark.parametrize("with_dead_address", [False, True])
def test_without_a_member_the_empty_node_says_what_it_is(growing, with_dead_address):
    endpoints = [growing.nodes["n2"].api]
    if with_dead_address:
        endpoints.append(f"127.0.0.1:{growing.base_port + 3}")
    status = Line(growing).json("status", "--endpoints", ",".join(endpoints), exits=1)
    assert len(status["warnings"]) == 2
    assert "n2 has no cluster state yet" in status["warnings"][1]


def test_its_console_says_so_too(growing):
    with build_opener(ProxyHandler({})).open(f"http://{growing.nodes['n2'].http}/cluster") as answer:
        assert b"n2 has no cluster state yet" in answer.read()
