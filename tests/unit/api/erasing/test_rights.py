"""An erasure stays within the caller's grant and namespace, and its refusals reveal nothing beyond them."""

import pytest

from tests.unit.api.callers import Caller, grant
from tests.unit.api.erasing.site import ERASED, WAITING, list_locations, served
from tests.unit.api.stand import closed


@pytest.fixture
async def site(tmp_path):
    root = tmp_path.resolve() / "root"
    ours = [f"file:{root}/ours/"]
    grants = (
        grant("admin", "admin", holders=["*"], cleanups=["*"])
        + grant("plain", "operator", ["default"])
        + grant("ours", "operator", ["default"], cleanups=ours)
        + grant("prefixed", "operator", ["default"], cleanups=ours, resources=["app/"])
        + grant("handled", "operator", ["default"], cleanups=ours, handlers=["index"])
    )
    async with served(root, access=closed(tmp_path, grants)) as built:
        await built.call("Set", namespace="shop", request_id="shop")
        yield built


async def test_role_is_enough_for_a_resource_and_for_the_repetition(site):
    await site.call("Release", lease_id=(await site.lease("job", "a")).id)
    erasure = await site.erase(site.root / "a", by="plain")
    assert (erasure.state, erasure.actor) == (WAITING, "plain")
    site.finish("job")
    for thing in "job", site.root / "a":
        assert (await site.erase(thing, by="plain")).state == ERASED
    assert (await site.refuse(site.write("a"), by="plain")).startswith("PERMISSION_DENIED")


@pytest.mark.parametrize(("by", "folder"), [("plain", "ours"), ("ours", "theirs"), ("handled", "ours")])
async def test_denial_is_the_same_whatever_is_at_the_path(site, by, folder):
    names = ["missing", "untracked", "kept", "trashed", "leased", "folder"]
    for each in "untracked", "kept", "trashed", "leased", "folder/a":
        site.write(f"{folder}/{each}")
    await site.keep("kept", f"{folder}/kept")
    await site.clean("trashed", f"{folder}/trashed")
    await site.lease("secret", f"{folder}/leased", namespace="shop")
    (said,) = {(await site.refuse(site.root / folder / each, by=by)).replace(f"/{each}", "") for each in names}
    assert said.startswith("PERMISSION_DENIED")


async def test_grant_with_a_prefix_can_follow_and_cancel_its_erasure(site):
    path = site.write("ours/a")
    erasure = await site.erase(path, by="prefixed")
    assert (erasure.resource, list_locations(erasure)) == (f"app/{path}", [path])
    assert (
        await Caller(site.api.channel, "prefixed").reason("GetErasure", resource=f"app/{path}", id=erasure.id) == "OK"
    )
    assert (await site.cancel(path, by="prefixed")).id == erasure.id


async def test_resource_outside_the_grant_is_neither_touched_nor_named(site):
    await site.lease("secret", "ours/job")
    for path in "ours/job", "ours/job/part":
        said = await site.refuse(site.root / path, by="prefixed")
        assert said.startswith("PERMISSION_DENIED")
        assert "secret" not in said
    erasure = await site.erase("secret")
    assert "secret" not in await site.refuse(site.root / "ours/job", "CancelErasure", by="prefixed")
    for method in "Erase", "CancelErasure":
        assert (await site.refuse("secret", method, by="prefixed")).startswith("PERMISSION_DENIED")
    caller = Caller(site.api.channel, "prefixed")
    assert await caller.reason("GetErasure", resource="secret", id=erasure.id) == "PERMISSION_DENIED"
    await site.cancel("secret")
    assert await caller.reason("GetErasure", resource="app/x", id=erasure.id) == "RESOURCE_NOT_FOUND"


@pytest.mark.parametrize("by", ["admin", "ours"])
@pytest.mark.parametrize("path", ["leased", "leased/part", "kept", "kept/part", "trashed", "mixed"])
async def test_erasure_never_crosses_a_namespace(site, by, path):
    for each in "leased/part", "kept/part", "trashed", "mixed/theirs":
        site.write(f"ours/{each}")
    await site.keep("secret-1", "ours/kept", namespace="shop")
    await site.keep("secret-2", "ours/mixed/theirs", namespace="shop")
    await site.keep("mixed", "ours/mixed")
    await site.lease("secret-3", "ours/leased", namespace="shop")
    await site.throw_away("ours/trashed", "shop")
    await site.lease("mixed", "ours/mixed")
    said = await site.refuse(site.root / "ours" / path, by=by)
    assert "another namespace" in said
    assert "secret" not in said
    assert "shop" not in said


async def test_erasure_of_another_namespace_cannot_be_read_or_cancelled(site):
    await site.lease("job", "a", namespace="shop")
    erasure = await site.erase("job", namespace="shop")
    assert (await site.refuse(site.root / "a", "CancelErasure")).startswith("RESOURCE_NOT_FOUND")
    await site.cancel("job", namespace="shop")
    assert await site.call.reason("GetErasure", resource="job", id=erasure.id) == "RESOURCE_NOT_FOUND"
