"""Connections to stores are encrypted and verified as the operator says, and never fall back to plain text."""

import asyncio
import shutil
import ssl
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from aiohttp import web
from structlog.testing import capture_logs

from garbagetruck.cluster.handlers.interface import CleanupResult, ObservationError, Verdict
from garbagetruck.storage.embedded.server import EmbeddedPostgres, PostgresNotStarted
from tests import programs
from tests.contract.storage.certificates import tls_options
from tests.integration.cleanup.calls import call_of
from tests.integration.cleanup.crooked_store import crooked_store
from tests.integration.cleanup.databases import FENCED, Database
from tests.integration.cleanup.stores import HERE, Bucket
from tests.integration.cleanup.vendor_stores import error
from tests.support.aws import use_test_account

NO_TLS = "SSL is not supported by this build"


@pytest.fixture(scope="module")
def folder() -> Iterator[Path]:
    made = Path(tempfile.mkdtemp(prefix="garbagetruck-tls-"))
    made.chmod(0o711)
    yield made
    shutil.rmtree(made)


@pytest.fixture(scope="module")
def options(folder: Path) -> dict[str, str]:
    """Of a server whose certificate `ca.pem` has signed, and `stranger.pem` has not."""
    return tls_options(folder / "certificates")


@pytest.fixture(scope="module")
def server_with_tls(folder: Path, options: dict[str, str]) -> Iterator[EmbeddedPostgres]:
    server = EmbeddedPostgres(folder / "server", programs.postgres(), durable=False, options=options)
    try:
        server.start()
    except PostgresNotStarted as error:
        if NO_TLS in str(error):
            pytest.skip("this build of PostgreSQL has no TLS")
        raise
    yield server
    server.stop()


async def cleaned(database: Database, tls: str) -> CleanupResult:
    dsn = database.dsn().replace("sslmode=disable", tls)
    async with database.handler(database.statement(FENCED), dsn=dsn) as handler:
        return await handler.clean(call_of(handler, {"id": "42"}, identity=await handler.observe({"id": "42"})))


@pytest.mark.long
async def test_database_is_verified_by_named_authority(server_with_tls: EmbeddedPostgres, folder: Path) -> None:
    async with Database(server_with_tls, "tls").made() as database:
        await database.write(42, 50)
        named = f"sslmode=verify-full&sslrootcert={folder}/certificates"
        result = await cleaned(database, f"{named}/stranger.pem")
        assert (result.verdict, result.retryable) == (Verdict.FAILED, True)
        assert "certificate verify failed" in result.error
        assert await database.rows() == {42: 50}
        assert await cleaned(database, f"{named}/ca.pem") == CleanupResult.done()


async def test_sslmode_require_refuses_plaintext_database(database: Database) -> None:
    await database.write(42, 50)
    result = await cleaned(database, "sslmode=require")
    assert (result.verdict, result.retryable) == (Verdict.FAILED, True)
    assert "SSL" in result.error
    assert await database.rows() == {42: 50}


async def test_s3_is_verified_by_named_or_system_authority(options, monkeypatch):
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(options["ssl_cert_file"], options["ssl_key_file"])
    folder = Path(options["ssl_cert_file"]).parent

    async def agree(_request: web.Request) -> web.StreamResponse:
        return web.Response(status=204)

    bucket = Bucket(None, "", "bucket")
    (folder / "windows.pem").write_text((folder / "ca.pem").read_text(), encoding="utf-8-sig")
    async with crooked_store(agree, context) as (url, asked):
        async with bucket.handler("none", endpoint_url=url, tls_authority=str(folder / "windows.pem")) as handler:
            call = call_of(handler, {"key": "tmp/42"}, identity=await handler.observe({"key": "tmp/42"}))
            assert await handler.clean(call) == CleanupResult.done(removed_bytes=1)
        asked.clear()
        for authority in ({"tls_authority": str(folder / "stranger.pem")}, {}):
            async with bucket.handler("none", endpoint_url=url, **authority) as handler:
                with pytest.raises(ObservationError, match=r"(?i)certificate|ssl"):
                    await handler.observe({"key": "tmp/42"})
        assert asked == []
        monkeypatch.setenv("SSL_CERT_FILE", str(folder / "ca.pem"))
        async with bucket.handler("none", endpoint_url=url) as handler:
            assert await handler.observe({"key": "tmp/42"})
        async with bucket.handler("none", endpoint_url=url, tls_authority=str(folder / "stranger.pem")) as handler:
            with pytest.raises(ObservationError, match=r"(?i)certificate|ssl"):
                await handler.observe({"key": "tmp/42"})


@pytest.fixture
async def store_with_tls(options, monkeypatch, tmp_path):
    use_test_account(monkeypatch, tmp_path)
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(options["ssl_cert_file"], options["ssl_key_file"])

    async def refuse(_request):
        return error(501, "NotImplemented")

    async with crooked_store(refuse, context) as (url, _):
        yield Bucket(None, url, "bucket")


@pytest.mark.parametrize("source", ["variable", "default", "profile", "variable before profile"])
async def test_s3_trusts_and_watches_the_bundle_of_awss_tools(store_with_tls, folder, monkeypatch, tmp_path, source):
    bundle, stranger = (f"{folder}/certificates/{name}.pem" for name in ("ca", "stranger"))
    variables, config = {
        "variable": ({"AWS_CA_BUNDLE": bundle}, ""),
        "default": ({}, f"ca_bundle = {bundle}"),
        "profile": ({"AWS_PROFILE": "shop"}, f"ca_bundle = {stranger}\n[profile shop]\nca_bundle = {bundle}"),
        "variable before profile": ({"AWS_CA_BUNDLE": bundle}, f"ca_bundle = {stranger}"),
    }[source]
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    (tmp_path / "aws-config").write_text(f"[default]\n{config}\n")
    async with store_with_tls.handler("none") as handler:
        assert await handler.observe(HERE)
        assert handler.watched_files() == (bundle,)
    async with store_with_tls.handler("none", tls_authority=stranger) as handler:
        assert handler.watched_files() == (stranger,)
        with pytest.raises(ObservationError, match=r"(?i)certificate|ssl"):
            await handler.observe(HERE)


@pytest.mark.parametrize("bundle", ["stranger.pem", "missing.pem", "empty.pem", "text.pem", "."])
async def test_bundle_never_breaks_a_store_that_the_system_trusts(store_with_tls, folder, monkeypatch, bundle):
    certificates = folder / "certificates"
    (certificates / "empty.pem").write_text("")
    (certificates / "text.pem").write_text("no certificate")
    monkeypatch.setenv("SSL_CERT_FILE", str(certificates / "ca.pem"))
    monkeypatch.setenv("AWS_CA_BUNDLE", str(certificates / bundle))
    with capture_logs() as logged:
        async with store_with_tls.handler("none") as handler:
            assert await handler.observe(HERE)
            assert handler.watched_files() == (str(certificates / bundle),)
    found = await asyncio.to_thread(store_with_tls.made_handler("none").examine)
    assert found.problems == []
    assert found.warnings == [each["warning"] for each in logged]
    assert [each.partition(":")[0] for each in found.warnings] == ["AWS_CA_BUNDLE is ignored"] * (
        bundle != "stranger.pem"
    )
