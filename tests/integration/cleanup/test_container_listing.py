"""`scan` lists an Azure container whole, or fails: on Azurite, and on a server that answers as no store should."""

import asyncio
import json
import secrets
import sys
import time
from urllib.parse import parse_qs, quote

import pytest
import typer
from aiohttp import web
from azure.storage.blob import ContainerClient, generate_container_sas

from garbagetruck.base.object_stores import AZURE, OBJECT_STORES
from garbagetruck.cli.exits import Exit, UsageError
from garbagetruck.cli.scan.bucket import open_bucket
from garbagetruck.cli.scan.objects import Objects
from garbagetruck.cluster.handlers.azure import listing as azure_listing
from garbagetruck.cluster.handlers.azure.listing import API_VERSION
from garbagetruck.cluster.handlers.listing import import_listing_module
from garbagetruck.survey.places import bucket as listing
from tests.integration.cleanup.azure_server import ACCOUNT, ACCOUNT_KEY, AzuriteServer, connection_string
from tests.integration.cleanup.crooked_store import crooked_store
from tests.integration.ports import reserved_port
from tests.support.azure import forget_account

ODD = ["up/a b+c", "up/100%25", "up/ü,{x}:=&?#", "up/deep/er/1", "up/job-4/1", "up/job-4.txt", "up/a.garbagetruck-x"]
BLOB = """<Blob><Name>tmp/42</Name><Properties><Last-Modified>Tue, 01 Jan 2030 00:00:00 GMT</Last-Modified>
<Etag>e</Etag><Content-Length>1</Content-Length><BlobType>BlockBlob</BlobType></Properties></Blob>"""


def listed(blobs=BLOB, marker=""):
    start = '<?xml version="1.0"?><EnumerationResults ServiceEndpoint="e" ContainerName="media">'
    return f"{start}<Blobs>{blobs}</Blobs><NextMarker>{marker}</NextMarker></EnumerationResults>"


@pytest.fixture(autouse=True)
def no_account(monkeypatch):
    forget_account(monkeypatch)
    monkeypatch.setattr(azure_listing, "RETRY_DELAY_S", 0)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with AzuriteServer(tmp_path_factory.mktemp("azurite")) as server:
        yield server


@pytest.fixture
def container(server):
    with ContainerClient.from_connection_string(
        server.connection_string, secrets.token_hex(8), api_version=API_VERSION
    ) as container:
        container.create_container()
        yield container


def token_for(name, permission):
    return generate_container_sas(ACCOUNT, name, ACCOUNT_KEY, permission=permission, expiry="2100-01-01T00:00:00Z")


def rows(address, url=""):
    with open_bucket(address, endpoint_url=url) as bucket:
        return list(Objects(bucket).rows())


async def failure(capsys, address="az://media/tmp/", url=""):
    with pytest.raises(typer.Exit) as ended:
        await asyncio.to_thread(rows, address, url)
    return ended.value.exit_code, capsys.readouterr().err


@pytest.mark.parametrize("store", OBJECT_STORES, ids=lambda store: store.kind)
def test_each_store_of_the_table_can_be_listed(store):
    module = import_listing_module(store)
    assert module.BUCKET_NAME.fullmatch("media")
    assert callable(module.open_lister)


def test_lists_current_blobs_over_pages(server, container, monkeypatch, capsys):
    monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", server.connection_string)
    monkeypatch.setattr(listing, "PAGE_KEYS_MAX", 2)
    for key in (*ODD, "up/gone", "up-old/1", "other", "up/.garbagetruck-probe-1"):
        container.upload_blob(key, key.encode())
    for key in ("up/folder/", "up/spark_$folder$", "up/empty"):
        container.upload_blob(key, b"")
    container.upload_blob("up/deep", b"", metadata={"hdi_isfolder": "true"})
    container.upload_blob("up/fuse", b"", metadata={"Hdi_isfolder": "True"})
    container.delete_blob("up/gone")
    container.get_blob_client(ODD[0]).create_snapshot()
    container.get_blob_client("up/unfinished").stage_block("1", b"block")
    name = container.container_name

    with open_bucket(f"az://{name}/up") as bucket:
        found = list(Objects(bucket).rows())
        assert all(each.etag for each in bucket.list_objects())
        assert list(bucket.list_files()) == list(bucket.list_files())
        there = [*ODD, "up/job-4", "up/deep", "up/deep/", "other"]
        asked = [*there, "up/gone", "up/job", "up/unfinished", "up/a b", "up/empty/"]
        assert [key for key in asked if bucket.find_object(key)] == there

    expected = [("up/empty", 0), *((key, len(key.encode())) for key in ODD)]
    assert sorted((row.name, row.size) for row in found) == sorted(expected)
    assert all(abs(row.modified_s - time.time()) < 120 for row in found)
    assert all(row.fields == {"bucket": name, "container": name} for row in found)
    assert not capsys.readouterr().err


@pytest.mark.parametrize("way", ["key", "token", "token in a connection string", "flag beside a connection string"])
def test_takes_the_credentials_of_azures_tools(server, container, monkeypatch, way):
    container.upload_blob("a", b"")
    url, token = f"{server.url}/{ACCOUNT}", token_for(container.container_name, "l")
    elsewhere = connection_string(f"http://127.0.0.1:{reserved_port()}")
    variables = {
        "key": {"KEY": ACCOUNT_KEY, "ACCOUNT": ACCOUNT},
        "token": {"SAS_TOKEN": f"?{token}"},
        "token in a connection string": {"CONNECTION_STRING": f"BlobEndpoint={url};SharedAccessSignature={token}"},
        "flag beside a connection string": {"CONNECTION_STRING": elsewhere, "KEY": ACCOUNT_KEY},
    }
    for name, value in variables[way].items():
        monkeypatch.setenv(f"AZURE_STORAGE_{name}", value)

    assert [row.name for row in rows(f"az://{container.container_name}", f"{url}/")] == ["a"]


def test_a_target_names_one_key_of_one_container_of_one_account(monkeypatch):
    monkeypatch.setenv("AZURE_STORAGE_ACCOUNT", "photos")
    with open_bucket("az://media/up/") as bucket:  # this sends nothing
        assert bucket.lister.endpoint == "https://photos.blob.core.windows.net"
        assert all(Objects(bucket).is_target_of(key, AZURE.spell_target("photos", "media", key)) for key in ODD)
        others = ("az:/staging/media/up/1", "az:/photos/other/up/1", "s3:/photos/media/up/1", "az:/photos/media/up", "")
        assert not any(Objects(bucket).is_target_of("up/1", target) for target in others)


@pytest.mark.parametrize("address", ["az://", "az://Media/", "az://media@photos/", "https://a.example/media?sig=hush"])
def test_malformed_address_is_refused(address):
    with pytest.raises(UsageError, match="az://media/uploads/") as refused:
        rows(address)
    assert "hush" not in str(refused.value)


@pytest.mark.parametrize(
    ("module", "code", "problem"),
    [("azure.storage.blob", Exit.USAGE, "is not installed"), ("azure.identity", Exit.REFUSED, "cannot be imported")],
)
async def test_missing_library_names_the_extra(capsys, monkeypatch, module, code, problem):
    monkeypatch.setitem(sys.modules, module, None)
    ended, said = await failure(capsys)
    assert (ended, problem in said, "'.[azure]'" in said) == (code, True, True)


async def test_each_failure_has_its_code_and_remedy(server, container, capsys, monkeypatch):
    own, closed = f"{server.url}/{ACCOUNT}", f"http://127.0.0.1:{reserved_port()}/{ACCOUNT}"
    token = token_for(container.container_name, "r")
    (signature,) = parse_qs(token)["sig"]

    async def check(code, text, url=own, name=container.container_name, **variables):
        with monkeypatch.context() as patch:
            for variable, value in variables.items():
                patch.setenv(f"AZURE_STORAGE_{variable}", value)
            ended, said = await failure(capsys, f"az://{name}/", url)
        assert (ended, text in said, said.count("\n")) == (code, True, 1), said
        assert not any(secret in said for secret in (ACCOUNT_KEY[:20], signature, quote(signature)))

    await check(Exit.NOT_FOUND, "ContainerNotFound", name="no-such-container", KEY=ACCOUNT_KEY)
    await check(Exit.UNREACHABLE, "--endpoint-url", closed, SAS_TOKEN=token)
    await check(Exit.PERMISSION, "the permission `l`", SAS_TOKEN=token)
    await check(Exit.PERMISSION, "AZURE_STORAGE_KEY", KEY=ACCOUNT_KEY[::-1].strip("=")[:40])
    await check(Exit.USAGE, "no storage account", "")
    await check(Exit.USAGE, "AZURE_STORAGE_KEY")
    await check(Exit.USAGE, "not Base64", KEY=ACCOUNT_KEY[:21])
    await check(Exit.USAGE, "a query", f"{own}?{token}")
    await check(Exit.USAGE, "differs", ACCOUNT="other", KEY=ACCOUNT_KEY)
    await check(Exit.USAGE, "AZURE_STORAGE_CONNECTION_STRING is not", "", CONNECTION_STRING=ACCOUNT_KEY[:20] + "-")
    await check(Exit.USAGE, "AZURE_STORAGE_KEY", CONNECTION_STRING=connection_string("http://127.0.0.1:1"))


async def test_login_is_asked_of_az_and_of_no_metadata_address(capsys, monkeypatch, tmp_path):
    async def answer(_request):
        return web.Response(status=400)

    url = f"https://127.0.0.1:{reserved_port()}/{ACCOUNT}"
    monkeypatch.setenv("PATH", str(tmp_path))
    async with crooked_store(answer, listed=None) as (metadata, asked):
        monkeypatch.setenv("AZURE_POD_IDENTITY_AUTHORITY_HOST", metadata)
        code, said = await failure(capsys, url=url)
        assert (code, "az login" in said, said.count("\n")) == (Exit.PERMISSION, True, 1), said

        login = json.dumps({"accessToken": "hush", "expires_on": int(time.time()) + 3_600})
        (tmp_path / "az").write_text(f"#!/bin/sh\necho '{login}'\n")
        (tmp_path / "az").chmod(0o700)
        assert (await failure(capsys, url=url))[0] == Exit.UNREACHABLE, "it has a token, and tries the account"
    assert not asked


async def test_empty_page_is_not_the_end(monkeypatch):
    async def answer(request):
        text = listed() if request.query.get("marker") else listed("", marker="m")
        assert request.query["prefix"] == "tmp/"
        return web.Response(text=text, content_type="application/xml")

    async with crooked_store(answer, listed=None) as (url, _):
        monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", connection_string(url))
        assert [row.name for row in await asyncio.to_thread(rows, "az://media/tmp/")] == ["tmp/42"]


@pytest.mark.parametrize(
    ("status", "text", "problem"),
    [
        (200, "", "not a container listing"),
        (200, "<html><body>Sign in</body></html>", "not a container listing"),
        (200, "<EnumerationResults><Containers/><NextMarker/></EnumerationResults>", "not a container listing"),
        (200, listed()[:-30], "not a container listing"),
        (200, listed().replace("tmp/42", "other/42"), "do not begin with"),
        (200, listed(marker="again"), "breaks off"),
        (302, "", "302"),
        (502, "<html>Bad gateway", "try again"),
        (403, "<html><body>Blocked</body></html>", "Storage Blob Data Reader"),
    ],
    ids=["empty", "page", "containers", "cut", "prefix", "loop", "redirect", "gateway", "blocked"],
)
async def test_malformed_response_fails_listing(capsys, monkeypatch, status, text, problem):
    async def answer(_request):
        content_type = "text/html" if text.startswith("<html>") else "application/xml"
        return web.Response(status=status, text=text, content_type=content_type, headers={"Location": "/elsewhere"})

    async with crooked_store(answer, listed=None) as (url, asked):
        monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", connection_string(url))
        code, said = await failure(capsys)

    assert code != Exit.DONE
    assert problem in said
    assert set(asked) == {f"GET /{ACCOUNT}/media"}
