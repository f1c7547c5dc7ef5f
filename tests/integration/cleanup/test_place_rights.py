"""`config check` names what keeps a node from cleaning a place, and changes nothing."""

import asyncio
import json
import os
import shutil
import tempfile
from pathlib import Path

import pytest
import tomlkit
from azure.storage.blob import ContainerClient
from typer.testing import CliRunner

from garbagetruck.cli.app import app
from garbagetruck.cluster.handlers import bucket_store
from garbagetruck.cluster.handlers.azure.listing import API_VERSION
from garbagetruck.cluster.handlers.file import place_check
from garbagetruck.cluster.handlers.file.trash import TRASH
from garbagetruck.survey.places.interface import MARK, RECORD
from tests.integration.cleanup.azure_server import AzuriteServer
from tests.integration.cleanup.processes import as_user
from tests.integration.cleanup.stores import account_with, bucket_of
from tests.support.references import Site

NODE, APPLICATION = 61_001, 61_002
FINE = "nothing is wrong"
FAULTY = "not all would work as written"
UNTESTED = "the notes name what could not be tested"
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as other users")


def write_config(site, handlers):
    folder = site.root.parent
    member = {"id": "n1"} | {port: f"127.0.0.1:{7101 + at}" for at, port in enumerate(("api", "http", "raft", "peer"))}
    node = {"id": "n1", "data_dir": str(folder / "n1")}
    config = {"cluster": {"id": "example", "members": [member]}, "node": node, "handlers": handlers}
    (folder / "n1.toml").write_text(tomlkit.dumps(config))
    return folder / "n1.toml"


def check(config):
    return CliRunner().invoke(app, ["config", "check", "--config", str(config)], catch_exceptions=False).stderr


def describe_tree(folder):
    return {each: (each.lstat().st_mode, each.lstat().st_ctime_ns) for each in (folder, *folder.rglob("*"))}


@pytest.fixture
def site():
    """A site that belongs to the node's user, outside pytest's folder, which that user may not enter."""
    folder = Path(tempfile.mkdtemp(prefix="garbagetruck-place-"))
    made = Site(folder)
    made.upload("2026/01/a.jpg")
    made.upload("b.jpg")
    check(write_config(made, made.handlers()))  # loads the modules, which may be closed to the node's user
    for each in (folder, *folder.rglob("*")):
        os.chown(each, NODE, NODE)
    yield made
    shutil.rmtree(folder)


def check_as_node(site, handlers=None):
    config = write_config(site, handlers or site.handlers())
    before = describe_tree(site.media)
    with as_user(NODE):
        said = check(config)
    assert describe_tree(site.media) == before
    return said


def give(path, owner, mode):
    os.chown(path, owner, APPLICATION)
    path.chmod(mode)


@needs_root
def test_place_of_the_nodes_user_is_fine(site):
    give(site.media / "2026", APPLICATION, 0o755)  # it has no files
    give(site.media / "2026/01", APPLICATION, 0o1777)  # its file is the node's
    assert FINE in check_as_node(site)


@needs_root
@pytest.mark.parametrize(
    ("folder", "owner", "mode", "remedy"),
    [
        ("", APPLICATION, 0o755, "to its group"),
        ("", NODE, 0o555, "chmod u+rwx"),
        ("", APPLICATION, 0o700, "to its group"),
        ("", APPLICATION, 0o1777, "mode 1777"),
        ("2026/01", APPLICATION, 0o755, "to its group"),
        ("2026/01", APPLICATION, 0o1777, "mode 1777"),
        ("2026", APPLICATION, 0o700, "to its group"),
    ],
)
def test_i17_folder_in_which_the_node_may_not_delete_is_named(site, folder, owner, mode, remedy):
    for file in site.media.rglob("*.jpg"):
        give(file, APPLICATION, 0o644)
    give(site.media / folder, owner, mode)
    warning, verdict = check_as_node(site).splitlines()[-2:]
    assert "may not delete files" in warning
    assert f" in {site.media / folder}: " in warning
    assert remedy in warning
    assert FAULTY in verdict


@needs_root
def test_excepted_folder_need_not_be_writable(site):
    give(site.media / "2026/01", APPLICATION, 0o755)
    assert FINE in check_as_node(site, site.handlers(**{"except": ["2026/"]}))


@needs_root
def test_unusable_record_mark_and_trash_are_named(site):
    (site.media / RECORD).mkdir()
    (site.media / MARK).touch(0o600)
    (site.root / TRASH).mkdir()
    give(site.root / TRASH, NODE, 0o500)
    said = check_as_node(site)
    assert f"{site.media / RECORD} is a folder" in said
    assert f"may not read {site.media / MARK}" in said
    assert f"may not move files to the trash {site.root / TRASH}" in said


@needs_root
def test_root_in_which_no_trash_can_be_made_is_an_error(site):
    give(site.root, APPLICATION, 0o755)
    assert "Error: handlers.file: " in check_as_node(site)


@needs_root
def test_i17_root_cannot_tell_the_rights_of_the_nodes_user(site):
    (site.root.parent / "n1").mkdir()
    os.chown(site.root.parent / "n1", NODE, NODE)
    handlers = site.handlers(irreversible=True)
    handlers["file"]["trash"] = "0s"
    said = check(write_config(site, handlers))
    assert f"belongs to user {NODE}; run it as that user" in said
    assert FINE not in said


def test_missing_place_and_missing_undo_are_named(tmp_path):
    site = Site(tmp_path)
    site.media.rmdir()
    handlers = site.handlers()
    handlers["file"]["trash"] = "0s"
    said = check(write_config(site, handlers))
    assert f"there is no folder {site.media}" in said
    assert "a deletion could not be undone" in said


def test_i17_unfinished_walk_is_no_all_clear(tmp_path, monkeypatch):
    monkeypatch.setattr(place_check, "WALK_S_MAX", 0)
    site = Site(tmp_path)
    said = check(write_config(site, site.handlers()))
    assert "cannot tell whether every folder" in said
    assert UNTESTED in said


def make_mark(cluster_id="staging", incarnation=1):
    return json.dumps({"founding": "0123", "cluster_id": cluster_id, "incarnation": incarnation}).encode()


@pytest.mark.parametrize(
    ("folder", "mark", "expected", "verdict"),
    [
        (".", make_mark(), "the cluster 'staging' (founding '0123') has marked the place", FAULTY),
        ("..", make_mark(), "the cluster 'staging'", FAULTY),
        ("2026", make_mark(), "the cluster 'staging'", FAULTY),
        (".", b"?", "a cluster whose mark cannot be read", FAULTY),
        (".", make_mark("example", 2), "a later restore of this cluster", FAULTY),
        (".", make_mark("example"), "the node has no data yet", UNTESTED),
    ],
)
def test_i17_mark_of_another_cluster_is_named(tmp_path, folder, mark, expected, verdict):
    site = Site(tmp_path)
    site.upload("2026/a.jpg")
    (site.media / folder / MARK).write_bytes(mark)
    said = check(write_config(site, site.handlers()))
    assert expected in said
    assert verdict in said


@pytest.mark.parametrize("irreversible", [False, True])
def test_i17_disk_below_the_floor_is_named_if_the_place_needs_the_trash(tmp_path, irreversible):
    site = Site(tmp_path)
    handlers = site.handlers(irreversible=irreversible)
    handlers["file"]["free_space_min"] = "99.9999%"
    assert ("below the trash's floor" in check(write_config(site, handlers))) is not irreversible


# -- buckets ----------------------------------------------------------------------------------------------------


def as_secrets(folder, values):
    for name, value in values.items():
        (folder / name).write_text(value)
    return {name: {"file": str(folder / name)} for name in values}


async def check_bucket(folder, bucket, denied="", below="photos/*", **options):
    rules = [{"Effect": "Allow", "Action": ["s3:*"], "Resource": ["arn:aws:s3:::*"]}]
    if denied:
        rules.append({"Effect": "Deny", "Action": [denied], "Resource": [f"arn:aws:s3:::{bucket.name}/{below}"]})
    account = account_with(bucket, {"Version": "2012-10-17", "Statement": rules})
    site = Site(folder)
    handlers = site.handlers(place=f"s3://{bucket.name}/photos/", **options)
    handlers["blobs"] = {"kind": "s3", "endpoint_url": bucket.url, "fence": "none", "buckets": {bucket.name: ["*"]}}
    handlers["blobs"]["uploads"] = True
    handlers["blobs"]["credentials"] = as_secrets(folder, account)
    for each in ("a.jpg", "2025/b.jpg", "2026/01/c.jpg"):
        await bucket.write(f"photos/{each}")
    await bucket.write(f"photos/{RECORD}")
    before = await bucket.versions()
    said = await asyncio.to_thread(check, write_config(site, handlers))
    assert await bucket.versions() == before
    return said


async def test_place_in_a_bucket_with_every_right_is_fine(tmp_path, minio_server):
    async with bucket_of(minio_server, versioned=True) as bucket:
        assert FINE in await check_bucket(tmp_path, bucket)


@pytest.mark.parametrize(
    ("right", "below"),
    [
        ("s3:DeleteObject", "photos/*"),
        ("s3:DeleteObjectVersion", "photos/*"),
        ("s3:PutObject", "photos/*"),
        ("s3:PutObject", f"photos/{RECORD}"),
        ("s3:GetObject", "photos/*"),
    ],
)
async def test_i17_right_that_a_place_lacks_is_named(tmp_path, minio_server, right, below):
    async with bucket_of(minio_server, versioned=True) as bucket:
        said = await check_bucket(tmp_path, bucket, right, below)
    assert f"references.media: {bucket.name}/photos/: the account lacks {right}, so " in said
    assert FAULTY in said


@pytest.mark.parametrize("right", ["s3:DeleteObject", "s3:DeleteObjectVersion"])
async def test_i17_right_that_a_prefix_with_objects_lacks_is_named(tmp_path, minio_server, right):
    async with bucket_of(minio_server, versioned=True) as bucket:
        said = await check_bucket(tmp_path, bucket, right, "photos/2026/*")
    assert f"{bucket.name}/photos/2026/01/: the account lacks {right}, so " in said
    assert FAULTY in said


async def test_excepted_prefix_needs_no_right(tmp_path, minio_server):
    async with bucket_of(minio_server, versioned=True) as bucket:
        assert FINE in await check_bucket(tmp_path, bucket, "s3:DeleteObject", "photos/2026/*", **{"except": ["2026/"]})


@pytest.mark.parametrize("limit", ["EXAMINED_KEYS_MAX", "EXAMINED_FOLDERS_MAX"])
async def test_i17_untested_prefixes_are_no_all_clear(tmp_path, minio_server, monkeypatch, limit):
    monkeypatch.setattr(bucket_store, limit, 1)
    async with bucket_of(minio_server, versioned=True) as bucket:
        said = await check_bucket(tmp_path, bucket)
    assert "may delete below every prefix" in said
    assert UNTESTED in said


@pytest.mark.parametrize("folder", ["", "photos/", "photos/2025/"])
async def test_i17_mark_of_another_cluster_in_a_bucket_is_named(tmp_path, minio_server, folder):
    async with bucket_of(minio_server, versioned=True) as bucket:
        await bucket.write(folder + MARK, make_mark())
        assert "the cluster 'staging'" in await check_bucket(tmp_path, bucket)


async def test_bucket_without_versions_has_no_undo(tmp_path, minio_server):
    async with bucket_of(minio_server, versioned=False) as bucket:
        assert "enable its versioning, or declare `irreversible = true`" in await check_bucket(tmp_path, bucket)


@pytest.mark.long
def test_i17_right_to_write_on_azure_is_called_untested(tmp_path, tmp_path_factory):
    site = Site(tmp_path)
    with AzuriteServer(tmp_path_factory.mktemp("azurite")) as server:
        with ContainerClient.from_connection_string(
            server.connection_string, "media", api_version=API_VERSION
        ) as container:
            container.create_container()
        secrets = as_secrets(tmp_path, {"connection_string": server.connection_string})
        blobs = {"kind": "azure", "containers": {"media": ["*"]}, **secrets}
        said = check(write_config(site, site.handlers(place="az://media/photos/") | {"blobs": blobs}))
    assert "cannot tell whether the account may write the place's record" in said
    assert UNTESTED in said
