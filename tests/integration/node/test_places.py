"""One whole node, and the places that grants and programs name."""

import asyncio

import pytest
from structlog.testing import capture_logs

import garbagetruck
from garbagetruck import Cleanup
from garbagetruck.client.errors import PermissionDenied
from garbagetruck.client.temporary import places
from garbagetruck.cluster.local.layout import UpOptions, plan_cluster, write_node_configs
from garbagetruck.v1.temporary_pb2 import Place
from tests.support.one_node import prepared, running
from tests.support.waiting import eventually
from tests.unit.api.callers import grant, token
from tests.unit.cli.running import as_printed


@pytest.mark.long
async def test_grant_follows_a_root_once_its_move_is_accepted(tmp_path):
    place, old, new, grants = prepared(tmp_path / "up"), tmp_path / "old", tmp_path / "new", tmp_path / "grants.toml"
    (tmp_path / "alias").symlink_to("new")
    (tmp_path / "ann").write_text(token("ann"))
    allowed = [f"{tmp_path}/alias/t/", f"{old}/u/"]
    grants.write_text(grant("ann", "admin", cleanups=["*"]) + grant("app", "client", cleanups=allowed))
    check = f"garbagetruck access check {grants} --token-file {tmp_path}/ann --endpoints {place.api}"

    def configure(root):
        (more := tmp_path / "more.toml").write_text(f'[handlers.data]\nkind = "file"\nroots.r = "{root}"\n')
        options = UpOptions(data_dir=place.folder, nodes=1, base_port=place.base_port, grants=grants, handlers=more)
        write_node_configs(plan_cluster(options, new_cluster_id="tests"), options)

    async def acquire(truck, path):
        await truck.acquire(path, ttl=600, cleanup=Cleanup("data", path=path))
        return (await truck.resources.get(path)).target

    old.mkdir()
    configure(old)
    ann, app = (garbagetruck.connect(place.api, timeout=30, token=token(each)) for each in ("ann", "app"))
    with capture_logs() as logged:
        async with running(place, bootstrap=True) as node, ann:
            await node.become_ready()
            await acquire(ann, "a")
            await eventually(lambda: node.core.machine.stores()["data"].stores)
            await eventually(lambda: any("/alias/t/" in each.get("reason", "") for each in logged))
            assert "matches no store" in (await as_printed(check)).stderr
    old.rename(new)
    configure(new)
    async with running(place, bootstrap=False) as node, app:
        await node.become_ready()
        with pytest.raises(PermissionDenied):
            await acquire(app, "t/a")
        await as_printed(f"garbagetruck handler accept data --yes --token-file {tmp_path}/ann --endpoints {place.api}")
        assert await acquire(app, "t/a") == f"file:{old}/t/a"
        with pytest.raises(PermissionDenied, match=f'store has moved; write the new path, or "file:{old}/u/"'):
            await acquire(app, "u/a")
        async with app.temp_file(new / "t") as made:
            assert made.path.parent == new / "t"
        assert (await as_printed(check)).output.count("allows nothing") == 1


@pytest.mark.long
async def test_renamed_things_raise_no_alarm_but_those_in_a_copy_of_the_root_do(tmp_path, monkeypatch):
    place = prepared(tmp_path / "up")
    async with running(place, bootstrap=True) as node, garbagetruck.connect(place.api, timeout=30) as truck:
        await node.become_ready()
        for number, make in enumerate((truck.temp_file, truck.temp_dir) * 2):
            async with make() as made:
                if number < 2:
                    made.path.replace(place.files / f"result{number}")
                else:
                    await made.keep_as(place.files / f"result{number}")
        for consume in (lambda x: x.keep_as(place.files / "copied"), lambda x: asyncio.to_thread(x.path.unlink)):
            async with truck.temp_file() as made:
                ticket = await made.hand_over("1h")
            async with truck.use(ticket) as taken:
                await consume(taken)
                await taken.end_ticket()
        await eventually(lambda: (each := node.core.machine.cleanup_counts("default")).already_gone + each.deleted == 7)
        tally = node.core.machine.cleanup_counts("default")
        assert (tally.moved_away, tally.sample_size) == (6, 1), "only the source of the copy was left to delete"

        (copy := tmp_path / "copy").mkdir()
        # As a mount at the root's path does.
        monkeypatch.setattr(places, "to_local_path", lambda each: copy / each.path)
        for _ in range(3):
            async with truck.temp_file() as made:
                made.path.write_text("leaks")
        await eventually(lambda: node.core.machine.cleanup_counts("default").already_gone == 9)
        (notice,) = (await truck.status()).cleanup.finds_nothing
        assert notice.description.startswith("3 of the last 4 cleanups")


def test_only_enoent_shows_that_a_name_is_gone(tmp_path):
    (tmp_path / "dangling").symlink_to("missing")
    (tmp_path / "loop").symlink_to("loop")
    names = ("missing", "dangling", "loop/a")
    assert [places.is_local_path_absent(Place(root=str(tmp_path), path=each)) for each in names] == [True, False, False]
