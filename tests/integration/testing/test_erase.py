"""`erase` on the test cluster, whose clock stands still: it ends or raises without waiting for its timeout."""

import asyncio

import pytest

import garbagetruck
from garbagetruck import Gone, InvalidArgument, NotErased, ResourceNotFound

FOR_EVER = {"reason": "request 4711", "timeout": "8s"}


@pytest.fixture(params=["module", "truck"])
def calls(request, cluster):
    return garbagetruck if request.param == "module" else request.getfixturevalue("truck")


def test_files_in_every_state_are_erased(cluster, calls):
    with calls.temp_file() as kept, calls.temp_file() as sent, calls.temp_file() as left, calls.temp_dir() as work:
        kept.keep()
        ticket = sent.hand_over("7d")
    (untracked := cluster.root / "untracked").touch()
    for thing in (kept, sent.path, str(left), work, untracked):
        assert calls.erase(thing, **FOR_EVER).state == "erased"
        assert calls.erase(thing, **FOR_EVER).state == "erased"
    assert list(cluster.root.glob("[!.]*")) == []
    with pytest.raises(Gone), calls.use(ticket):
        pass


def test_i1_a_kept_folder_is_refused(cluster):
    with garbagetruck.temp_dir() as work:
        work.keep()
    with pytest.raises(InvalidArgument, match="--prefix"):
        garbagetruck.erase(work, **FOR_EVER)
    assert work.path.is_dir()


def test_an_open_block_delays_it_until_a_later_advance(cluster, calls):
    with calls.temp_file() as file:
        with pytest.raises(NotErased) as raised:
            calls.erase(file, **FOR_EVER)
        assert [each.kind for each in raised.value.obstacles] == ["lease"]
        assert file.path.exists()
    cluster.advance(0)
    assert not file.path.exists()


def test_a_misspelt_path_and_an_untracked_folder_are_refused(cluster):
    (cluster.root / "folder").mkdir()
    with pytest.raises(ResourceNotFound):
        garbagetruck.erase(cluster.root / "misspelt", **FOR_EVER)
    with pytest.raises(InvalidArgument, match="folder"):
        garbagetruck.erase(cluster.root / "folder", **FOR_EVER)


def test_a_path_can_be_saved_and_erased_again(cluster):
    path = cluster.root / "avatar.jpg"
    for is_removed_by_hand in (False, False, True):
        with garbagetruck.temp_file() as file:
            file.keep_as(path)
        with pytest.raises(InvalidArgument, match=r"avatar\.jpg; erase that path"):
            garbagetruck.erase(file, **FOR_EVER)
        if is_removed_by_hand:
            path.unlink()
        garbagetruck.erase(path, **FOR_EVER)
        assert not path.exists()


def test_an_object_of_the_stub_bucket_is_erased(cluster):
    with garbagetruck.temp_file("s3://media/tmp/") as blob:
        blob.keep()
    garbagetruck.erase(blob, **FOR_EVER)
    assert [each.parameters["key"] for each in cluster.cleanups] == [blob.key]


def test_a_real_handler_s_trash_is_purged(cluster, truck, tmp_path):
    (root := tmp_path / "root").mkdir()
    cluster.handle("files", kind="file", roots=[root], trash="7d")
    (root / "a").write_text("secret")
    truck.acquire("a", ttl="1s", cleanup="files:path=a")
    cluster.advance("1m")
    (copy,) = (each for each in root.rglob("*") if each.is_file() and each.read_bytes() == b"secret")
    truck.erase(root / "a", **FOR_EVER)
    assert not copy.exists()


def test_concurrent_calls_run_asynchronous_functions(cluster):
    seen = {}

    async def delete(task):
        seen[task.parameters["id"]] = task.is_final

    async def erase_rows():
        async with garbagetruck.connect() as truck:
            for each in "abc":
                await truck.acquire(each, ttl="7d", cleanup=f"rows:id={each}")
            await asyncio.gather(*(truck.erase(each, **FOR_EVER) for each in "abc"))

    cluster.handle("rows", delete)
    asyncio.run(erase_rows())
    assert seen == dict.fromkeys("abc", True)


def test_a_misspelt_url_is_not_found(cluster):
    with garbagetruck.temp_file("s3://media/tmp/") as blob:
        blob.keep()
    for misspelt in (f"{blob}x", "s3://media/other/"):
        with pytest.raises(ResourceNotFound):
            garbagetruck.erase(misspelt, **FOR_EVER)
    assert cluster.cleanups == []
    assert [garbagetruck.erase(str(blob), **FOR_EVER).state for _ in range(2)] == ["erased"] * 2


def test_i1_waiting_again_spares_a_new_file_of_that_name(cluster, calls):
    with calls.temp_file() as file, pytest.raises(NotErased) as raised:
        calls.erase(file, **FOR_EVER)
    assert calls.erase(raised.value.erasure).state == "erased"
    file.path.write_text("new")
    assert calls.erase(raised.value.erasure).state == "erased"
    assert file.path.read_text() == "new"
