"""`temp_dir`, `temp_file` and `use` on the test cluster, without any set-up."""

import asyncio
import os
import subprocess
import sys
from contextlib import ExitStack, closing

import botocore.session
import pytest

import garbagetruck
from garbagetruck import Gone, InvalidArgument
from garbagetruck.testing.fixtures import SHARED
from tests.integration.cleanup.s3_server import MinioServer
from tests.support.aws import use_test_account


@pytest.fixture(params=["module", "truck"])
def calls(request, cluster):
    return garbagetruck if request.param == "module" else request.getfixturevalue("truck")


def names_in(folder):
    return sorted(each.name for each in folder.glob("[!.]*"))


def test_things_go_unless_kept(cluster, calls):
    with calls.temp_dir() as work, calls.temp_file() as draft, calls.temp_file() as report:
        (work.path / "frame").touch()
        report.keep()
        cluster.advance("30d")
        assert len(names_in(cluster.root)) == 3
    cluster.advance("1m")
    assert (names_in(cluster.root), cluster.cleaned) == ([report.path.name], [str(draft), str(work)])
    with calls.use(report), pytest.raises(Gone), calls.use(work.path / "frame"):
        pass


def test_async_blocks(cluster):
    async def run():
        async with garbagetruck.temp_file() as made:
            ticket = await made.hand_over("1h")
        async with garbagetruck.connect() as truck, truck.use(ticket) as taken:
            await cluster.advance_async("1d")
            assert taken.path.exists()
            await taken.end_ticket()

    asyncio.run(run())
    cluster.advance("1m")
    assert names_in(cluster.root) == []


@pytest.mark.parametrize("place", [None, "s3://any-bucket/tmp/", "az://any-container/tmp/"])
def test_ticket_expires(cluster, place):
    with garbagetruck.temp_file(place) as made:
        ticket = made.hand_over("7d")
    cluster.advance("6d")
    assert cluster.cleaned == []
    cluster.advance("2d")
    assert cluster.cleaned == [str(made)]
    for block in (garbagetruck.use(ticket), garbagetruck.use(made)):
        with pytest.raises(Gone), block:
            pass


@pytest.mark.parametrize("function", [None, lambda task: None])
def test_cleaned_prefix_is_gone(cluster, function):
    if function:
        cluster.handle("s3", function)
    with garbagetruck.temp_dir("s3://media/tmp/") as work:
        pass
    cluster.advance("1m")
    assert [(each.handler, each.parameters) for each in cluster.cleanups] == [
        ("s3", {"bucket": "media", "prefix": work.key})
    ]
    with garbagetruck.use("s3://media/logo.png"), pytest.raises(Gone), garbagetruck.use(f"{work}a"):
        pass


def test_function_named_like_a_store_gets_its_own_parameters(cluster, truck):
    seen = []
    cluster.handle("azure", lambda task: seen.append(task.parameters))
    truck.acquire("own", ttl=5, cleanup="azure:blob=a")
    with garbagetruck.temp_file("az://media/tmp/") as made:
        pass
    cluster.advance("1m")
    assert sorted(seen, key=len) == [{"blob": "a"}, {"container": "media", "key": made.key}]


def test_function_cleans_in_the_root(cluster):
    cluster.handle("file", lambda task: (cluster.root / task.path).rename(cluster.root / "trash") and None)
    with garbagetruck.temp_file():
        pass
    cluster.advance("1m")
    assert names_in(cluster.root) == ["trash"]


def test_tmp_path_is_a_place(cluster, tmp_path):
    with garbagetruck.temp_dir(tmp_path) as work:
        assert list(tmp_path.iterdir()) == [work.path]
    cluster.advance("1m")
    assert list(tmp_path.iterdir()) == []


def test_other_folder_is_refused(cluster, tmp_path_factory):
    outside = tmp_path_factory.getbasetemp().parent
    with pytest.raises(InvalidArgument, match=f"you may use: {cluster.root}"), garbagetruck.temp_file(outside):
        pass


def test_use_finds_a_plain_lease(cluster, truck, tmp_path):
    (cluster.root / "a").touch()
    (tmp_path / "b").touch()
    truck.acquire("a", ttl=5, cleanup="file:path=a")
    truck.acquire("b", ttl=5, cleanup=f"file:path={tmp_path}/b")
    truck.acquire("c", ttl=5, cleanup="s3,bucket=media:key=c")
    with truck.use(cluster.root / "a"), truck.use(tmp_path / "b"), truck.use("s3://media/c"):
        cluster.advance("1h")
        assert cluster.cleaned == []
    cluster.advance("1m")
    assert (cluster.cleaned, names_in(cluster.root)) == (["c", "b", "a"], [])


def test_other_paths_are_only_recorded(cluster, truck, tmp_path):
    assert list(truck.handlers()) == []
    (tmp_path / "a").touch()
    (cluster.root / "link").symlink_to(tmp_path)
    paths = [str(tmp_path / "a"), "link/a", os.path.relpath(tmp_path / "a", cluster.root), "."]
    for path in paths:
        truck.acquire(f"r{path}", ttl=5, cleanup=garbagetruck.Cleanup("file", path=path))
        cluster.advance("1m")
    assert (len(cluster.cleaned), names_in(tmp_path), names_in(cluster.root)) == (4, ["a"], ["link"])


@pytest.mark.parametrize("name", ["file", "blobs"])
def test_real_handler_replaces_the_roots(cluster, tmp_path, name):
    (root := tmp_path / "real").mkdir()
    (tmp_path / "untracked").touch()
    cluster.handle(name, kind="file", roots=[root], default_root=True)
    with garbagetruck.temp_file() as made, garbagetruck.use(tmp_path / "untracked"):
        assert made.path.parent == root
    with pytest.raises(InvalidArgument, match="lies in no root"), garbagetruck.temp_file(tmp_path):
        pass
    cluster.advance("1m")
    assert (names_in(root), [each.handler for each in cluster.cleanups]) == ([], [name])


def test_real_handler_takes_the_default_root(cluster):
    cluster.handle("file", kind="file", roots=[cluster.root])
    with garbagetruck.temp_file(cluster.root):
        pass
    cluster.advance("1m")
    assert (names_in(cluster.root), len(cluster.cleaned)) == ([], 1)


@pytest.mark.long
def test_real_s3_handler_replaces_any_bucket(cluster, tmp_path, monkeypatch):
    use_test_account(monkeypatch, tmp_path)
    credentials = {key: {"env": f"AWS_{key.upper()}"} for key in ("access_key_id", "secret_access_key")}
    with (
        MinioServer(tmp_path / "minio") as server,
        closing(botocore.session.get_session().create_client("s3", endpoint_url=server.url)) as s3,
    ):
        s3.create_bucket(Bucket="media")
        s3.put_bucket_versioning(Bucket="media", VersioningConfiguration={"Status": "Enabled"})
        options = {"endpoint_url": server.url, "credentials": credentials, "fence": "version"}
        cluster.handle("blobs", kind="s3", buckets={"media": ["tmp/"]}, **options)
        with garbagetruck.temp_file("s3://media/tmp/") as made, garbagetruck.temp_file():
            s3.put_object(Bucket=made.bucket, Key=made.key, Body=b"a")
        with pytest.raises(InvalidArgument, match="s3://media/tmp/"), garbagetruck.temp_file("s3://other/"):
            pass
        cluster.advance("1m")
        assert s3.list_objects_v2(Bucket="media")["KeyCount"] == 0


def test_crash_ends_a_block(cluster, calls):
    with calls.temp_dir() as work:
        cluster.crash(work.lease.holder)
        cluster.advance("1m")
        assert not work.path.exists()
        with pytest.raises(garbagetruck.LeaseLost):
            work.keep()
    with calls.temp_dir() as work:
        cluster.advance("1h")
        assert work.path.exists()


def test_crash_spares_the_ticket(cluster):
    with garbagetruck.temp_file() as made:
        ticket = made.hand_over("1d")
    with garbagetruck.use(ticket):
        cluster.crash()
    cluster.advance("1h")
    with garbagetruck.use(ticket) as taken:
        assert taken.path.exists()
        taken.end_ticket()


def test_ticket_ends_after_an_outage(cluster, calls):
    with calls.temp_file() as sent:
        ticket = sent.hand_over("7d")
    with ExitStack() as outage, calls.use(ticket) as received:
        outage.enter_context(cluster.unavailable())
        received.end_ticket()
    cluster.advance("1m")
    assert names_in(cluster.root) == []


def test_outage_loses_nothing(cluster, calls):
    with calls.temp_dir() as work:
        with cluster.unavailable():
            cluster.advance("1h")
            with pytest.raises(garbagetruck.Unavailable), calls.temp_dir():
                pass
        cluster.advance("1h")
        assert names_in(cluster.root) == [work.path.name]
    with calls.temp_dir():
        pass
    cluster.advance("1m")
    assert names_in(cluster.root) == []


@pytest.mark.long
def test_killed_subprocess(cluster):
    program = "import os, garbagetruck\nwith garbagetruck.temp_dir(): os._exit(0)"
    subprocess.run([sys.executable, "-c", program], check=True)
    assert len(names_in(cluster.root)) == 1
    cluster.crash()
    cluster.advance("1m")
    assert names_in(cluster.root) == []


def test_developers_dir_is_set_aside(monkeypatch):
    monkeypatch.setenv("GARBAGETRUCK_DIR", "s3://production/tmp/")
    with SHARED as cluster, garbagetruck.temp_file() as made:
        assert made.path.parent == cluster.root
    assert os.environ["GARBAGETRUCK_DIR"] == "s3://production/tmp/"


def test_dir_of_an_earlier_fixture_stays(request, monkeypatch, tmp_path):
    monkeypatch.setenv("GARBAGETRUCK_DIR", str(tmp_path))
    request.getfixturevalue("cluster")
    with garbagetruck.temp_file() as made:
        assert made.path.parent == tmp_path


def test_open_blocks_end_with_their_test(monkeypatch, tmp_path):
    monkeypatch.setattr(SHARED, "base_folder", tmp_path)
    with SHARED:
        truck = garbagetruck.connect_sync().open()
        left = [each.temp_dir().__enter__() for each in (garbagetruck, truck)]
    assert not garbagetruck.client.shared.SHARED._trucks
    assert not any(each.path.exists() for each in left)
    assert not list(tmp_path.iterdir())
    with SHARED as cluster:
        cluster.advance("1h")
        assert list(truck.list_leases()) == []
        with truck.temp_dir() as work:
            assert list(cluster.root.glob("[!.]*")) == [work.path]
        for each in left:
            each.__exit__(None, None, None)
        truck.close()


SUITE = """
import pytest, garbagetruck

AT_IMPORT = garbagetruck.temp_dir().__enter__()


@pytest.mark.parametrize("number", range(4))
def test_starts_clean(garbagetruck_cluster, tmp_path, number):
    (AT_IMPORT.path / "a").touch()
    left_open = [garbagetruck.temp_dir(each).__enter__() for each in (None, tmp_path)]
    garbagetruck_cluster.advance("1h")
    garbagetruck_cluster.crash()
    garbagetruck_cluster.advance("1h")
    assert {*garbagetruck_cluster.cleaned} - {str(AT_IMPORT)} == {*map(str, left_open)}
    assert not any(each.path.exists() for each in left_open)
    garbagetruck.temp_file().__enter__()
"""


@pytest.mark.long
def test_suite_under_xdist(tmp_path):
    (tmp_path / "test_it.py").write_text(SUITE)
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["garbagetruck.testing"]')
    variables = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_PLUGINS": "xdist.plugin"}
    command = [sys.executable, "-m", "pytest", "-n2", "-Werror"]
    ran = subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False)
    assert " 4 passed" in ran.stdout, ran.stdout + ran.stderr


def test_hold_puts_off_a_ticket_and_the_bytes_are_counted(cluster, truck):
    with truck.temp_file() as upload:
        upload.path.write_text("12345")
        upload.hand_over("7d")
    (resource,) = truck.resources.list()
    truck.resources.hold(resource.name, reason="later", duration="60d")
    assert (resource.expected_end.kind, truck.resources.get(resource.name).expected_end.kind) == ("ticket", "hold")
    cluster.advance("60d")
    assert upload.path.exists()
    cluster.advance("1m")
    assert [each.deleted_bytes for each in truck.status().cleanup.removed] == [5]
