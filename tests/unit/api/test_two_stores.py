"""A bucket and a container with one name are never taken for each other, and no blob is wrongly called permanent."""

from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

import garbagetruck
from garbagetruck.base.object_stores import AZURE, OBJECT_STORES, S3
from garbagetruck.cluster.api import owners
from garbagetruck.cluster.handlers import buckets
from garbagetruck.cluster.machine.records import CleanupSpec, HandlerStores, StoreRecord
from garbagetruck.cluster.machine.records.operations import RecordStores
from tests.unit.api.buckets import outcome
from tests.unit.api.callers import Caller, grant, token
from tests.unit.api.stand import OnlyFiles, closed, stand

MEDIA = {"media": ["tmp/"]}


def record_of(store):
    prefix = store.spell_target("shop", "media")
    return StoreRecord("media", "here", prefix, "", "", prefix)


class Namesakes(OnlyFiles):
    """A handler for each store, which is named after its kind, and has the bucket `media`. All objects exist."""

    def __init__(self):
        self.stores = {each.kind: each for each in OBJECT_STORES}

    def resolve_cleanup(self, handler, parameters):
        if handler == "own":
            return CleanupSpec(handler, (), "own:/blob")
        store = self.stores[handler]
        target = store.spell_target("shop", parameters[store.bucket_word], buckets.read_key(parameters))
        return CleanupSpec(handler, tuple(sorted(parameters.items())), target)

    def has_handler(self, handler):
        return handler == "own" or handler in self.stores

    def temporary_roots(self):
        return [(name, root) for name, store in self.stores.items() for root in buckets.list_roots(store, MEDIA)]

    async def target_exists(self, handler, parameters):
        return True


@pytest.fixture
async def api(tmp_path):
    grants = grant("admin", "admin", holders=["*"], cleanups=["*"])
    async with stand(access=closed(tmp_path, grants)) as built:
        built.backend.cleanups = built.handlers = Namesakes()
        async with garbagetruck.connect(f"127.0.0.1:{built.port}", token=token("admin"), timeout=10) as built.truck:
            yield built


def record(api, *stores):
    rows = tuple(HandlerStores(each.kind, (record_of(each),), 1) for each in stores)
    api.gateway.apply(RecordStores(api.gateway.clock_ms, "", "", rows))


def asking_about(api, key):
    return partial(Caller(api.channel, "admin").reason, place={"root": "az://media", "path": key})


@pytest.mark.parametrize(("own", "other"), [(S3, AZURE), (AZURE, S3)])
async def test_object_is_leased_only_in_its_own_store(api, own, other):
    async with api.truck.temp_file(f"{own.url_start}media/tmp/") as file:
        cleanup = (await api.truck.resources.get(file.lease.resource)).cleanup
        assert (cleanup.handler, cleanup.parameters) == (own.kind, {own.bucket_word: "media", "key": file.key})
        assert await outcome(api.truck.use(str(file))) == "leased"
        assert await outcome(api.truck.use(f"{other.url_start}media/{file.key}")) == "entered"


@pytest.mark.parametrize(("recorded", "wanted"), [((S3, AZURE), "az:/shop/media/"), ((S3,), "az://media/")])
async def test_search_for_a_container_finds_nothing_of_the_bucket(api, recorded, wanted):
    record(api, *recorded)
    call = SimpleNamespace(node=api.backend, namespace="default")
    assert owners.normalize_search_text(call, "az://media/") == wanted


@pytest.mark.parametrize("is_recorded", [False, True])
async def test_i17_node_without_the_handler_sends_the_client_on(api, is_recorded):
    record(api, *OBJECT_STORES[: 1 + is_recorded])
    async with api.truck.temp_file("az://media/tmp/") as file:
        ticket = await file.hand_over("1h")
    await api.truck.acquire("a", ttl=600, cleanup="azure,container=media:key=tmp/named")
    del api.handlers.stores["azure"]
    statuses = api.peers.statuses
    statuses["n2"] = replace(statuses["n2"], stores=(("azure", ()),))
    assert await Caller(api.channel, "admin").reason("FindOwner", ticket=ticket) == "HANDLER_DISABLED"
    for key in (file.key, "tmp/named", "tmp/untracked"):
        assert [await asking_about(api, key)(each) for each in ("FindOwner", "Keep")] == ["HANDLER_DISABLED"] * 2


async def test_i17_missing_handler_of_the_bucket_does_not_concern_the_container(api):
    record(api, S3)
    api.handlers.stores.clear()
    assert await asking_about(api, "tmp/named")("Keep") == "OK"


async def test_i17_blob_that_another_kind_of_handler_cleans_is_not_permanent(api):
    await api.truck.acquire("az://other/a", ttl=600, cleanup="own:name=a")
    assert "the handler 'own' cleans; lease that resource" in await outcome(api.truck.use("az://other/a"))


@pytest.mark.parametrize("key", ["tmp./a", "tmp\\a", "/tmp/a", "tmp%2E/a", ".../tmp/a"])
async def test_i17_alias_of_a_blob_is_refused(api, key):
    assert "refers to the same object as az://media/tmp/a" in await outcome(api.truck.use(f"az://media/{key}"))


@pytest.mark.parametrize(
    "location",
    [
        "https://shop.blob.core.windows.net/media/tmp/a?sig=secret",
        "abfss://media@shop.dfs.core.windows.net/tmp/a",
        "az://media@shop.blob.core.windows.net/tmp/a",
        "az://shop.blob.core.windows.net/media/tmp/a?sig=secret",
        Path("az://media/tmp/a"),
    ],
)
async def test_i17_other_form_of_url_is_refused_with_the_right_one(api, location):
    for block in (api.truck.use(location), api.truck.temp_file(location)):
        said = await outcome(block)
        assert said.startswith("INVALID_ARGUMENT")
        assert "write az://CONTAINER/KEY" in said
        assert "secret" not in said
