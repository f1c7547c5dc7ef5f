"""Handlers change under live leases, on real processes that never restart."""

import asyncio

import pytest
from aiohttp import web

import garbagetruck
from tests.cluster_fixtures.local import LocalCluster
from tests.integration.cleanup.http_service import Service
from tests.support.one_node import http_handler
from tests.support.waiting import eventually


async def saved(cluster, file, text, event):
    """Write the file, wait until every node has logged the event once more, and return the last node's line."""

    def logged(node_id):
        return [each for each in cluster.log_of(node_id) if each["event"] == event]

    before = {node_id: len(logged(node_id)) for node_id in cluster.nodes}
    file.write_text(text)
    await eventually(lambda: all(len(logged(node_id)) > count for node_id, count in before.items()), period_s=0.1)
    return logged("n1")[-1]


def warnings_of(status):
    return "\n".join(status.warnings)


@pytest.mark.long
async def test_handler_can_be_added_but_not_redirected(tmp_path):
    (file := tmp_path / "handlers.toml").write_text("")
    async with Service().served() as right, Service().served() as wrong:
        with LocalCluster(tmp_path / "cluster", nodes=1, handlers=file) as cluster:
            async with garbagetruck.connect(cluster.endpoints, timeout=30.0) as truck:
                await saved(cluster, file, http_handler(right.url), "handlers_taken")
                lease = await truck.acquire("row", holder="app", ttl=300.0, cleanup="index:path=rows/7")
                await eventually(
                    lambda: any("stores_recorded" in each.log.read_text() for each in cluster.nodes.values())
                )

                await saved(cluster, file, http_handler(wrong.url), "handlers_taken")
                await truck.release(lease)
                await cluster.until_status("n1", lambda status: "handler accept index" in warnings_of(status))
                await saved(cluster, file, http_handler(right.url), "handlers_taken")
                await eventually(lambda: right.requests)
                assert ([each.path for each in right.requests], wrong.requests) == (["/rows/7"], [])


@pytest.mark.long
async def test_handler_change_spares_running_attempt(tmp_path):
    release = asyncio.Event()

    async def slowly(_request):
        await release.wait()
        return web.Response(status=204)

    async with Service().served() as service:
        service.answer, table = slowly, http_handler(service.url) + 'attempt_timeout = "2m"\n'
        (file := tmp_path / "handlers.toml").write_text(table + "slots = 1\n")
        (tmp_path / "token").write_text("Bearer two")
        with LocalCluster(tmp_path / "cluster", nodes=1, handlers=file) as cluster:
            async with garbagetruck.connect(cluster.endpoints, timeout=30.0) as truck:
                for name in "ab":
                    await truck.release(await truck.acquire(name, holder="app", ttl=9.0, cleanup=f"index:path={name}"))
                await eventually(lambda: service.requests)
                await saved(cluster, file, table + "slots = ", "handlers_not_taken")
                assert len(service.requests) == 1

                token = f'slots = 2\nheaders = {{ Authorization = {{ file = "{tmp_path}/token" }} }}\n'
                assert (await saved(cluster, file, table + token, "handlers_taken"))["changed"] == ["index"]
                await eventually(lambda: len(service.requests) == 2)
                release.set()
                await cluster.until_status("n1", lambda status: not status.resources and status.healthy)
                assert [each.headers.get("Authorization") for each in service.requests] == [None, "Bearer two"]

                assert (await saved(cluster, file, "", "handlers_taken"))["removed"] == ["index"]
                await cluster.until_all_serve()


@pytest.mark.long
async def test_status_shows_nodes_with_different_handlers(tmp_path):
    with LocalCluster(tmp_path / "cluster") as cluster:
        for node_id, differs in (("n1", True), ("n2", True), ("n3", False)):
            config = cluster.nodes[node_id].config
            config.write_text(f'{config.read_text()}\n[handlers.carts]\nkind = "worker"\n')
            await cluster.until_status(
                "n1", lambda status, is_so=differs: ("different handlers" in warnings_of(status)) is is_so
            )
