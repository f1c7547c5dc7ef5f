"""An operator clicks through the console of three real nodes. Each page agrees with the disk and the command line.

The tests share one cluster and one browser. So none of them leaves anything that would be deleted within the hour.
"""

import asyncio
import signal
from contextlib import suppress

import pytest
import pytest_asyncio
import tomlkit

import garbagetruck
from tests.cluster_fixtures.command_line import Line
from tests.cluster_fixtures.local import PATIENCE_S, steady_cluster
from tests.end_to_end.browser import chromium
from tests.end_to_end.console_user import ConsoleUser
from tests.support.references import Site
from tests.support.waiting import eventually

pytestmark = [pytest.mark.long, pytest.mark.asyncio(loop_scope="module")]

NAMES = "tbody th a.name"
"""Selects the names of the resources in a page's tables."""


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    return Site(tmp_path_factory.mktemp("site"))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, site):
    folder = tmp_path_factory.mktemp("console")
    tables = site.handlers(undo_window="2s")
    handlers = folder / "handlers.toml"
    handlers.write_text(tomlkit.dumps({"handlers": {"uploads": tables["file"], "app": tables["app"]}}))
    with steady_cluster(folder / "cluster", handlers=handlers, storage=folder / "storage") as local:
        Line(local)("namespace set default --grace-min 0s")
        yield local


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def browser(tmp_path_factory):
    async with chromium(tmp_path_factory.mktemp("profile")) as started:
        yield started


@pytest_asyncio.fixture(loop_scope="module")
async def follower(cluster):
    leader = await cluster.leader()
    return next(each for each in cluster.nodes.values() if each.id != leader)


@pytest_asyncio.fixture(loop_scope="module")
async def user(browser, follower):
    yield ConsoleUser(browser, follower)
    await browser.open("about:blank")
    assert await browser.send("/se/log", type="browser") == [], "no script failed, and the policy blocked nothing"


@pytest_asyncio.fixture(loop_scope="module")
async def truck(cluster):
    async with garbagetruck.connect(cluster.endpoints, timeout=PATIENCE_S) as connected:
        yield connected


async def run(cluster, line, *arguments, exits=0):
    """Return all that a command prints, with single spaces."""
    printed = await asyncio.to_thread(Line(cluster), line, *arguments, exits=exits)
    return " ".join("".join(printed).split())


async def list_names(cluster, line, *arguments):
    names, _ = await asyncio.to_thread(Line(cluster), line, *arguments, "-o", "name")
    return names.splitlines()


async def lease_file(truck, file, name, *, holder="exporter", ttl="1d"):
    cleanup = garbagetruck.Cleanup("file", path=file.name)
    return await truck.acquire(name, holder=holder, ttl=ttl, cleanup=cleanup)


def write(cluster, name):
    file = cluster.files / name
    file.write_text(name)
    return file


async def until_gone(*files):
    await eventually(lambda: not any(each.exists() for each in files))


async def test_a_held_file_goes_once_its_hold_is_removed(cluster, user, truck):
    file = write(cluster, "export-9.zip")
    lease = await lease_file(truck, file, "exports/9")
    await user.search(file.name)
    await user.reload_until("exports/9")
    assert await user.read_all(NAMES) == await list_names(cluster, "resource list --search", file.name) == ["exports/9"]
    await user.click("exports/9")
    assert str(file) in await user.read("dl")

    await user.click("Hold…")
    await user.confirm("Hold")
    await truck.release(lease.id)
    await user.reload_until("not cleaned yet")
    assert await user.read(".card h2") == "It does not go by itself"
    assert "ticket 7" in await user.read(".card .lead")
    assert "blocked (hold)" in await run(cluster, "resource list --search", file.name)

    await user.click("Remove…")
    confirmation = await user.read()
    assert "1 resource will be deleted" in confirmation
    assert str(file) in confirmation
    assert file.exists()
    await user.confirm("Remove the hold")
    await until_gone(file)
    await user.reload_until("What became of it")


async def renew_until_ended(truck, leases):
    with suppress(garbagetruck.LeaseEnded):
        while True:
            for each in leases:
                await truck.renew(each.id)
            await asyncio.sleep(1)


async def test_ending_a_holders_leases_deletes_what_was_shown(cluster, user, truck):
    files = {name: write(cluster, f"{name}.mov") for name in ("cut-1", "cut-2", "shared", "foreign")}
    for name in "shared", "foreign":
        await lease_file(truck, files[name], name, holder="player")
    names = "cut-1", "cut-2", "shared"
    leases = [await lease_file(truck, files[name], name, holder="cutter", ttl="10s") for name in names]
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(renew_until_ended(truck, leases))
        await user.open("/holders?holder=cutter")
        await user.reload_until("shared")
        await user.click("End leases…")
        confirmation = await user.read()
        assert "This ends 3 leases" in confirmation
        assert "2 resources will be deleted" in confirmation
        shown = await user.read_all(f".cleanups {NAMES}")
        await user.confirm("End the leases")
    await until_gone(files["cut-1"], files["cut-2"])
    await user.open("/r/default/shared")
    await user.reload_until("In use: 1 lease of player")
    assert sorted(shown) == [name for name, file in files.items() if not file.exists()]


async def test_resume_deletes_the_files_without_rows_that_it_has_shown(cluster, site, user):
    stays, *dropped = (site.upload() for _ in range(5))
    await user.open("/")
    card = await user.reload_until("Held 5 files", "h2 + .card")
    assert str(site.media) in card
    await user.search(f"https://cdn.example/media/{stays.name}?v=2")
    await user.reload_until("photos.key")
    assert "photos.key" in await run(cluster, "resource explain", stays.name)

    await user.open("/")
    await user.click("Pause everything…")
    await user.confirm("Pause everything")
    for each in dropped:
        site.drop(each)
    await user.search(dropped[0].name)
    page = await user.reload_until("no row")
    assert "a row refers" not in page
    assert await user.read_all(".badge.good") == []

    await user.open("/")
    await user.click("Resume…")
    confirmation = await user.reload_until("4 files without rows")
    assert "4 files" in await run(cluster, "cleanup preview")
    assert [each for each in (stays, *dropped) if each.name in confirmation] == dropped
    assert all(each.exists() for each in dropped)
    await user.confirm("Resume")
    await until_gone(*dropped)
    assert stays.exists()

    await user.click("History")
    await user.browser.type("target", str(site.media))
    await user.browser.at('//option[@value="deleted"]', "click")
    await user.click("Search")
    for each in dropped:
        await user.reload_until(each.name)
    listed = await list_names(cluster, "cleanup history --outcome deleted --target", str(site.media))
    assert sorted(await user.read_all(NAMES)) == sorted(listed) == sorted(map(str, dropped))


async def test_a_file_that_was_left_to_its_row_is_never_called_kept(cluster, site, user, truck):
    file = site.upload()
    cleanup = garbagetruck.Cleanup("uploads", path=f"media/{file.name}")
    await truck.release((await truck.acquire("upload", holder="web", ttl="1d", cleanup=cleanup)).id)
    await user.open("/history?outcome=spared")
    await user.reload_until(file.name)
    assert await user.read_all("tbody .badge") == ["spared"]
    await user.open("/history?outcome=kept")
    assert file.name not in await user.read()

    site.drop(file)
    await until_gone(file)
    await user.open("/r/default/upload")
    assert await user.read_all(".badge.good") == []
    assert str(file) in await user.reload_until("may have been deleted since")
    await user.click("Show its history")
    await user.reload_until("moved to the trash")
    assert await user.read_all("tbody .badge") == ["moved to the trash", "spared"]


async def test_an_erasure_shows_the_block_and_the_hold_that_it_waits_for(cluster, user, truck):
    async with truck.temp_file(prefix="passport-") as scan:
        scan.path.write_text("personal")
        await user.search(scan.path.name)
        await user.reload_until(scan.path.name, NAMES)
        (name,) = await user.read_all(NAMES)
        await run(cluster, "erase --yes --timeout 3s --reason request-17", str(scan.path), exits=5)
        await user.click(name)
        await user.reload_until("being erased")
        assert await user.read(".card h2") == "It stays while it is in use"
        assert "request-17" in await user.read(".card .lead")
        assert "Forget…" not in await user.read(".offers")
        await user.click("Hold…")
        await user.confirm("Hold")
    await user.reload_until("It does not go by itself")
    assert "ticket 7" in await run(cluster, "resource explain", name)

    await user.click("Cleanups")
    assert "request-17" in await user.reload_until("blocked (hold)", "tbody")
    assert await list_names(cluster, "resource list --state erasing") == await user.read_all(NAMES) == [name]
    await user.click(name)
    await user.click("Remove…")
    assert "there is no grace" in await user.read()
    assert scan.path.exists()
    await user.confirm("Remove the hold")
    await until_gone(scan.path)
    await user.reload_until("What became of it")
    assert await list_names(cluster, "resource list --state erasing") == []


async def test_a_dead_letter_is_retried_after_its_cause_is_mended(cluster, user, truck):
    file = cluster.files / "cart.json"
    file.symlink_to("elsewhere")
    await truck.release((await lease_file(truck, file, "carts/3")).id)
    await user.open("/")
    await user.reload_until("Dead letter", ".problem")
    assert "Fix the cause of the error" in await user.read(".problem")
    assert (await user.read_tiles())["Dead letters"] == 1
    await user.click("Show the cleanups")
    assert await user.read_all(NAMES) == await list_names(cluster, "cleanup list --state dead_letter") == ["carts/3"]
    assert "link" in await user.read("tbody")
    await user.click("carts/3")
    assert "cleanup retry" in await user.read(".card")

    file.unlink()
    file.write_text("{}")
    await user.click("Retry…")
    assert "1 resource will be deleted" in await user.read()
    await user.confirm("Retry")
    await until_gone(file)
    await user.click("Now")
    await user.reload_until("Dead letters 0", ".tile")


async def delete_files(cluster, truck, *names):
    for name in names:
        file = write(cluster, name)
        await truck.release((await lease_file(truck, file, name)).id)
    await until_gone(*(cluster.files / name for name in names))

    async def is_recorded():
        return not await list_names(cluster, "cleanup list")

    await eventually(is_recorded)


async def test_a_restarted_node_counts_no_deletion_again(cluster, follower, user, truck):
    await lease_file(truck, write(cluster, "stays"), "stays")
    await delete_files(cluster, truck, "old-1", "old-2", "old-3")
    leader = ConsoleUser(user.browser, cluster.nodes[await cluster.leader()])
    await leader.open("/cluster")
    cluster.signal(follower.id, signal.SIGKILL)
    await leader.reload_until(f"{follower.id} unreachable")
    cluster.serve(follower.id)
    await leader.reload_until(f"{follower.id} follower")
    await cluster.until_all_serve()

    await user.open("/")
    await user.reload_until("3 of 3 nodes up")
    leases = await list_names(cluster, "lease list")
    assert await user.read_tiles() == {"Leases": len(leases), "Due": 0, "Claimed": 0, "Dead letters": 0, "Deleted": 0}
    await delete_files(cluster, truck, "new-1", "new-2")
    await user.reload_until("Deleted 2 since", ".tile")
