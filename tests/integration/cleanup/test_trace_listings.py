"""What every store lists below a prefix, so that its erasure can take all of it and nothing of a neighbour (I20)."""

import itertools
from contextlib import asynccontextmanager
from functools import partial
from types import SimpleNamespace

import pytest

from garbagetruck.base.traces import Traces
from garbagetruck.cluster.handlers.azure import cleaner
from garbagetruck.cluster.handlers.interface import ObservationError
from garbagetruck.cluster.handlers.observations import ObserveCall, observe_one
from garbagetruck.cluster.handlers.s3 import erasure, generations, store
from garbagetruck.cluster.handlers.settings import HandlerSettings
from garbagetruck.testing.files import PlainFiles
from garbagetruck.testing.temporary import Folders
from tests.integration.cleanup.azure_blobs.attempts import handler_of, started
from tests.integration.cleanup.azure_blobs.stand_in import CONTAINER, StandIn
from tests.integration.cleanup.azure_server import connection_string
from tests.integration.cleanup.calls import call_of, file_handler
from tests.integration.cleanup.stores import bucket_of
from tests.integration.cleanup.vendor_stores import VersionedGoogle
from tests.support.trash import write

NUMBERS = itertools.count(1_000)
FOLDER = {"path": "tmp/17"}
PREFIX = {"prefix": "tmp/17/"}


def as_coroutine(put):
    async def call(key):
        put(key)

    return call


@asynccontextmanager
async def root(folder, _request):
    async with file_handler(folder, trash="7d") as handler:
        yield handler, FOLDER, as_coroutine(lambda key: write(folder, key))


@asynccontextmanager
async def portable_root(folder, _request):
    handler = PlainFiles(HandlerSettings(name="file", kind="file", options={"roots": [str(folder)]}))
    yield handler, FOLDER, as_coroutine(lambda key: write(folder, key))


@asynccontextmanager
async def fixture_root(folder, _request):
    handler = Folders(folder, folder / "trash")
    handler.add_root(folder)
    yield handler, FOLDER, as_coroutine(lambda key: write(folder, key))


@asynccontextmanager
async def minio(_folder, request):
    server = request.getfixturevalue("minio_server")
    async with bucket_of(server, versioned=True) as bucket, bucket.handler("none", objects_max=1) as handler:
        yield handler, PREFIX, bucket.write


@asynccontextmanager
async def google(_folder, _request):
    stand_in = VersionedGoogle()

    def retire(key, request):
        assert "generation" not in request.query
        stand_in.older.add((key, stand_in.objects[key]))
        return super(VersionedGoogle, stand_in).delete(key, request)

    stand_in.delete = retire
    async with stand_in.served() as bucket, bucket.handler("gcs", soft_delete=False) as handler:
        yield handler, PREFIX, as_coroutine(stand_in.write)


@asynccontextmanager
async def azure(_folder, _request):
    async with StandIn().serving() as stand_in:
        stand_in.has_soft_delete = True
        async with started(handler_of(CONTAINER, connection_string=connection_string(stand_in.url))) as handler:
            yield handler, PREFIX, as_coroutine(stand_in.put)


WITH_COPIES = [root, minio, google, azure]
ALL = [*WITH_COPIES, portable_root, fixture_root]


@pytest.fixture
async def site(request, tmp_path, monkeypatch):
    monkeypatch.setattr(store, "PAGE_MAX", 2)
    monkeypatch.setattr(generations, "PAGE_MAX", 2)
    monkeypatch.setattr(cleaner, "PAGE_MAX", 2)
    async with request.param(tmp_path, request) as (handler, below, put):

        async def clean(key):
            parameters = {"path" if below is FOLDER else "key": key}
            number = next(NUMBERS)
            identity = (await observe_one(handler, ObserveCall(parameters=parameters, witness=None))).identity
            await handler.clean(call_of(handler, parameters, identity=identity, token=number, generation=number))

        yield SimpleNamespace(put=put, clean=clean, list=partial(handler.list_traces, below, "default"))


@pytest.mark.parametrize("site", ALL, indirect=True)
async def test_i20_everything_below_the_prefix_is_listed_and_nothing_else(site):
    assert await site.list(10) == {}
    for key in ("tmp/17/a", "tmp/17/d/e/b", "tmp/17/ä+ %", "tmp/17/.garbagetruck-notes", "tmp/170/a", "tmp/17.txt"):
        await site.put(key)
    assert await site.list(4) == dict.fromkeys(("a", "d/e/b", "ä+ %", ".garbagetruck-notes"), Traces(exists=True))


@pytest.mark.parametrize("site", ALL, indirect=True)
async def test_listing_ends_one_beyond_its_limit(site):
    for number in range(7):
        await site.put(f"tmp/17/{number}")
    assert [len(await site.list(limit)) for limit in (0, 4, 7)] == [1, 5, 7]


@pytest.mark.parametrize("site", WITH_COPIES, indirect=True)
async def test_i20_copies_are_listed_and_many_of_one_file_hide_no_other(site):
    for _ in range(4):
        await site.put("tmp/17/a")
        await site.clean("tmp/17/a")
    await site.put("tmp/17/b")
    listed = await site.list(2)
    assert (listed["a"].exists, listed["a"].are_found, listed["b"]) == (False, True, Traces(exists=True))


@pytest.mark.parametrize("site", [minio], indirect=True)
async def test_i20_too_many_versions_refuse_the_listing(site, monkeypatch):
    monkeypatch.setattr(erasure, "VERSIONS_LISTED_MAX", 2)
    for _ in range(4):
        await site.put("tmp/17/a")
    with pytest.raises(ObservationError, match="narrower"):
        await site.list(1)
