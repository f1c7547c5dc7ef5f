"""Programs in both languages use blobs on Azurite, through a real node that enforces grants, and PostgreSQL."""

import asyncio
import os
import re
import uuid
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
import tomlkit
from azure.storage.blob import ContainerClient

import garbagetruck
from garbagetruck.client import Brake, CleanupSettings
from garbagetruck.client.shared import SHARED
from garbagetruck.cluster.handlers.azure.listing import API_VERSION
from garbagetruck.cluster.local.layout import UpOptions, plan_cluster, write_node_configs
from tests.cluster_fixtures.local import ready_node
from tests.cluster_fixtures.ports import free_base_port
from tests.end_to_end.apps import refuses
from tests.end_to_end.table.proxy import Proxy
from tests.integration.cleanup.azure_server import AzuriteServer
from tests.integration.temporary.support import NODE
from tests.support.references import PHOTOS, create_database, postgres_server
from tests.support.waiting import until
from tests.unit.api.callers import grant, token

TMP = "az://media/tmp/"
PLACE = "az://media/photos/"
GRANTS = (
    grant("admin", "admin", holders=["*"], cleanups=["*"])
    + grant("sender", "client", ["default"], resources=["uploads/"], cleanups=[f"{TMP}in/"])
    + grant("receiver", "client", ["default"], resources=["thumbnails/"])
    + grant("namesake", "client", ["default"], cleanups=["s3://media/"])
)


def lay_out_node(folder, azurite, database):
    (folder / "connection").write_text(azurite.connection_string)
    blobs = {"connection_string": {"file": str(folder / "connection")}, "containers": {"media": ["tmp/", "photos/"]}}
    handlers = tomlkit.dumps({"handlers": {"azure": blobs}}) + database.handler_toml(folder)
    (folder / "handlers.toml").write_text(handlers)
    (folder / "grants.toml").write_text(GRANTS)
    (folder / "up").mkdir()
    files = {name: folder / f"{name}.toml" for name in ("handlers", "grants")}
    options = UpOptions(data_dir=folder / "up", nodes=1, base_port=free_base_port(1), **files)
    write_node_configs(cluster := plan_cluster(options, new_cluster_id="tests"), options)
    return cluster.nodes[0]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    folder = tmp_path_factory.mktemp("azure")
    with ExitStack() as stack:
        azurite = stack.enter_context(AzuriteServer(folder / "azurite"))
        media = stack.enter_context(
            ContainerClient.from_connection_string(azurite.connection_string, "media", api_version=API_VERSION)
        )
        media.create_container()
        declaration = PHOTOS | {"place": PLACE, "undo_window": "4s", "irreversible": True}  # Azurite has no undo
        database = asyncio.run(create_database(stack.enter_context(postgres_server()), {"photos": declaration}))
        node = lay_out_node(folder, azurite, database)
        stack.enter_context(ready_node([*NODE, node.config, "--bootstrap"], folder / "log", os.environ))
        admin = stack.enter_context(garbagetruck.connect_sync(node.api, token=token("admin"), timeout=30))
        admin.namespaces.set("default", brake=Brake(enabled=False), cleanup=CleanupSettings(grace_ms_min=0))
        until(lambda: '"event": "place_recorded"' in (folder / "log").read_text())
        yield SimpleNamespace(api=node.api, admin=admin, media=media, database=database)


@pytest.fixture
def variables(site, monkeypatch):
    monkeypatch.setenv("GARBAGETRUCK_ENDPOINTS", site.api)
    monkeypatch.setenv("GARBAGETRUCK_TOKEN", token("admin"))
    yield
    SHARED.close_idle()


def write(site, key):
    site.media.upload_blob(key, b"x")
    return key


def exists(site, key):
    return any(site.media.list_blob_names(name_starts_with=key, response_format="xml"))


def goes(site, key):
    until(lambda: not exists(site, key))


def add_photo(site):
    """Write a blob in the place, and a row that names it."""
    key = write(site, f"photos/{uuid.uuid4()} 100% + (ü).jpg")
    site.database.run("INSERT INTO photos (key) VALUES ($1)", key)
    return key


def stays(site, key):
    """Check that a blob is still there once a later temporary blob has gone."""
    with site.admin.temp_file(TMP) as later:
        write(site, later.key)
    goes(site, later.key)
    assert exists(site, key)


def test_blob_lives_until_its_ticket_has_been_used(site, app):
    with app.temp_file(TMP, suffix=".jpg") as upload:
        assert upload.get("bucket") == "media"
        key = write(site, upload.get("key"))
        assert re.fullmatch(r"tmp/gt0\w{13}\.jpg", key)
        ticket = upload.hand_over("1h")
    stays(site, key)
    with app.use(ticket) as received:
        assert str(received) == f"az://media/{key}"
        received.end_ticket()
    goes(site, key)
    refuses("^GONE", app.use, str(received))


@pytest.mark.long
def test_prefix_goes_with_all_its_blobs_after_its_last_reader(site, app):
    with app.temp_dir(TMP) as work:
        prefix = work.get("key")
        beside = write(site, f"{prefix.removesuffix('/')}-beside")
        for name in ("a", "b/100% #1 (ü).jpg"):
            write(site, prefix + name)
        reader = app.use(f"{work}a")
    stays(site, f"{prefix}b/")
    reader.leave()
    goes(site, prefix)
    assert exists(site, beside)


@pytest.mark.long
def test_kept_blob_is_permanent(site, app):
    with app.temp_file(TMP) as made:
        key = write(site, made.get("key"))
        made.keep()
    with app.use(str(made)) as used:
        assert used.lease is None
    stays(site, key)
    refuses("^GONE .*never written", app.use, f"{TMP}missing")


def test_blob_under_an_azure_lease_can_be_used(site):
    key = write(site, "tmp/leased in Azure")
    site.media.get_blob_client(key).acquire_lease()
    with site.admin.use(f"az://media/{key}") as used:
        assert used.lease is None


@pytest.mark.long
def test_alias_of_a_blob_is_refused(site, app):
    with app.temp_file(TMP) as made:
        key = write(site, made.get("key"))
        for alias in (f"{key}.", key.replace("/", "./"), key.replace("/", "\\"), f"/{key}"):
            refuses("^INVALID_ARGUMENT", app.use, f"az://media/{alias}")
        for foreign in (f"https://tests.blob.core.windows.net/media/{key}", f"abfs://media/{key}", f"az:/media/{key}"):
            refuses("^INVALID_ARGUMENT .*write az://CONTAINER/KEY", app.use, foreign)


@pytest.mark.long
def test_grants_name_places_in_containers(site, app, monkeypatch):
    monkeypatch.setenv("GARBAGETRUCK_TOKEN", token("namesake"))
    refuses("^PERMISSION_DENIED", app.temp_file, TMP)
    monkeypatch.setenv("GARBAGETRUCK_TOKEN", token("sender"))
    refuses(f"^PERMISSION_DENIED .*you may use: {TMP}in/", app.temp_file, TMP)
    with app.temp_file(f"{TMP}in/") as upload:
        key = write(site, upload.get("key"))
        ticket = upload.hand_over("1h")
    monkeypatch.setenv("GARBAGETRUCK_TOKEN", token("receiver"))
    refuses("^PERMISSION_DENIED", app.use, str(upload))
    with app.use(ticket) as received:
        received.end_ticket()
    goes(site, key)


@pytest.mark.long
def test_i19_blob_lives_as_long_as_its_row_or_its_reader(site, app):
    with app.temp_file(PLACE, suffix=" 100% (ü).jpg") as draft:
        abandoned = write(site, draft.get("key"))
    saved, unread = add_photo(site), add_photo(site)
    # A blob that no row has named goes only once a row names one that was listed later.
    until(lambda: add_photo(site) and not exists(site, abandoned), period_s=1)
    assert exists(site, saved)
    refuses("^INVALID_ARGUMENT .*rows hold the files", app.temp_dir, PLACE)

    with app.use(f"az://media/{saved}") as read:
        assert read.lease
        site.database.run("DELETE FROM photos")
        goes(site, unread)
        assert exists(site, saved)
    goes(site, saved)


@pytest.mark.long
@pytest.mark.parametrize("standing", ["untracked", "kept", "ticketed"])
def test_i20_erase_leaves_neither_the_blob_nor_its_snapshots(site, app, standing):
    if standing == "untracked":
        key = write(site, f"tmp/{standing} {app.is_python}")
    else:
        with app.temp_file(TMP) as made:
            key = write(site, made.get("key"))
            made.keep() if standing == "kept" else made.hand_over("7d")
    site.media.get_blob_client(key).create_snapshot()
    app.erase(f"az://media/{key}", reason="request 4711")
    assert [*site.media.list_blobs(name_starts_with=key, include=["snapshots"], response_format="xml")] == []


@pytest.mark.long
def test_i17_reader_learns_of_an_erasure_that_has_ended_just_before_its_lease(site, new_app, monkeypatch, variables):
    url = f"az://media/{write(site, f'tmp/{uuid.uuid4()}')}"
    proxy = Proxy(site.api)
    proxy.before["Acquire"] = lambda: site.admin.erase(url, reason="request 4711")
    with proxy.serving() as address, new_app() as reader:
        monkeypatch.setenv("GARBAGETRUCK_ENDPOINTS", address)
        refuses("^GONE", reader.use, url)
    assert not proxy.before


@pytest.mark.long
def test_erase_of_a_foreign_url_names_the_right_form(app):
    url = "https://tests.blob.core.windows.net/media/tmp/a?sig=secret"
    said = refuses("^RESOURCE_NOT_FOUND .*write az://CONTAINER/KEY", app.erase, url, reason="request 4711")
    assert "secret" not in said
