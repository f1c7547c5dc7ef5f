"""A place in a real S3 store has its marks and its record, and each deletion there can be undone (I19)."""

import pytest

from garbagetruck.cluster.handlers.interface import ABSENT, Verdict
from garbagetruck.cluster.handlers.settings import UNFENCED
from tests.integration.cleanup.places import ODD_NAMES, Place
from tests.integration.cleanup.stores import bucket_of


@pytest.fixture
async def minio(minio_server):
    async with bucket_of(minio_server, versioned=True) as bucket:
        yield bucket


@pytest.fixture(params=["none", "version"])
async def place(minio, request):
    async with minio.handler(request.param) as handler:
        yield Place(handler)


async def test_i19_deleted_object_comes_back_as_it_was(minio, place):
    for name in ODD_NAMES:
        await minio.write(f"up/{name}", b"older")
        await minio.client.put_object(
            Bucket=minio.name, Key=f"up/{name}", Body=name.encode(), ContentType="image/png", Metadata={"by": "ann"}
        )
    listed = await place.files()
    versions = await minio.versions()
    assert {name: (await place.observe(name)).sighted for name in ODD_NAMES} == listed

    assert {(await place.delete(name)).verdict for name in ODD_NAMES} == {Verdict.DONE}
    copies = await place.copies()
    assert await place.files() == {}
    assert {each.file.path: (each.file.size, each.file.version) for each in copies} == listed

    assert all([await place.bring_back(each) for each in copies])
    assert (await place.files(), await minio.versions(), await place.copies()) == (listed, versions, [])
    head = await minio.client.head_object(Bucket=minio.name, Key=f"up/{ODD_NAMES[0]}")
    assert (head["ContentType"], head["Metadata"]) == ("image/png", {"by": "ann"})


async def test_hidden_object_is_absent_and_keeps_its_versions(minio, place):
    await minio.write("up/a")
    await place.delete("a", needs_undo=False)
    assert (await place.observe("a")).identity == ABSENT
    assert (await place.delete("a", needs_undo=False)).verdict is Verdict.ALREADY_GONE
    assert len(await minio.versions()) == 2


async def test_deletion_without_a_version_id_gets_an_embargo(minio):
    await minio.write("up/a")
    async with minio.handler("version") as handler:
        assert (await Place(handler).observe("a")).identity.startswith(UNFENCED)


async def test_record_has_no_old_versions(minio, place):
    assert await place.undo_problem() == ""
    assert await place.ask(lambda store: store.read_record()) is None
    large = bytes(range(256)) * 8_192
    for record in (b"first", b"<Error/>", large):
        await place.ask(lambda store, record=record: store.write_record(record))
        assert await place.ask(lambda store: store.read_record()) == record
    assert len(await minio.versions()) == 1
    assert await place.files() == {}
