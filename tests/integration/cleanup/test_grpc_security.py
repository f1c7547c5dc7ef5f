"""The `grpc` handler where somebody means it ill, or is broken: addresses, certificates; and what its check finds.

Every server here is real, and on loopback, which the handlers are allowed by name.
"""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import override

import grpc
import pytest

from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.grpc import SERVICE, make_grpc_handler_factory
from garbagetruck.cluster.handlers.interface import CleanupResult, Verdict
from garbagetruck.cluster.handlers.services import RESOLVED_FOR_S
from garbagetruck.v1 import cleanup_handler_pb2 as wire
from tests.integration.cleanup.calls import call_of
from tests.integration.cleanup.certificates import HOST, write_certificates
from tests.integration.cleanup.grpc_service import (
    NOT_SERVING,
    Context,
    GrpcService,
    grpc_handler,
    silent_server,
)
from tests.integration.cleanup.http_service import LOOPBACK, Names

ROW = {"path": "rows/42"}


@pytest.fixture
async def service() -> AsyncIterator[GrpcService]:
    async with GrpcService().served() as served:
        yield served


# -- addresses --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("address", ["127.0.0.1", "::ffff:127.0.0.1"])  # a broken guard reaches only our own service
async def test_name_of_private_address_is_refused(service: GrpcService, address: str) -> None:
    async with grpc_handler(f"{HOST}:{service.port}", names=Names([address]), allow_addresses=()) as handler:
        result = await handler.clean(call_of(handler, ROW))
    assert result.error.startswith(f"{HOST} resolves to {address}, and ")
    assert service.requests == []


async def test_connects_to_checked_address(service: GrpcService) -> None:
    authorities: list[str] = []

    async def note(context: Context) -> wire.CleanUpResponse:
        authorities.append(context.peer())
        return service.response

    service.answer = note
    names = Names(["127.0.0.1"], ["127.0.0.2"])
    async with grpc_handler(f"{HOST}:{service.port}", names=names, allow_addresses=["127.0.0.1"]) as handler:
        for _ in range(3):
            assert await handler.clean(call_of(handler, ROW)) == CleanupResult.done()
    assert names.asked == [HOST], "resolved once, while the answer is fresh"
    assert all(peer.startswith("ipv4:127.0.0.1:") for peer in authorities)


async def test_name_rebound_to_forbidden_address_is_refused(service: GrpcService) -> None:
    names, now_s = Names(["127.0.0.1"], ["::ffff:127.0.0.1"]), 0.0
    async with grpc_handler(f"{HOST}:{service.port}", names=names, monotonic_s=lambda: now_s) as handler:
        assert await handler.clean(call_of(handler, ROW)) == CleanupResult.done()
        now_s += RESOLVED_FOR_S
        assert "in another form" in (await handler.clean(call_of(handler, ROW))).error
        names.answers = [["127.0.0.1"]]
        assert await handler.clean(call_of(handler, ROW)) == CleanupResult.done()
    assert len(service.requests) == 2


async def test_address_change_affects_only_new_calls() -> None:
    names, now_s = Names(["127.0.0.1"], ["127.0.0.2"]), 0.0
    release, arrived = asyncio.Event(), asyncio.Event()

    async def wait(_context: Context) -> wire.CleanUpResponse:
        arrived.set()
        await release.wait()
        return wire.CleanUpResponse(outcome=wire.CLEAN_UP_OUTCOME_ALREADY_GONE)

    async with GrpcService().served() as old, GrpcService().served(f"127.0.0.2:{old.port}") as new:
        old.answer = wait
        async with grpc_handler(f"{HOST}:{old.port}", names=names, monotonic_s=lambda: now_s) as handler:
            first = asyncio.create_task(handler.clean(call_of(handler, ROW)))
            await arrived.wait()
            now_s += RESOLVED_FOR_S
            assert await handler.clean(call_of(handler, ROW)) == CleanupResult.done()
            release.set()
            assert await first == CleanupResult.already_gone()
        assert (len(old.requests), len(new.requests)) == (1, 1)


async def test_resolver_failure_keeps_checked_address(service: GrpcService) -> None:
    class Failing(Names):
        @override
        async def __call__(self, host: str, port: int) -> list[str]:
            if self.asked:
                raise OSError("no resolver")
            return list(await super().__call__(host, port))

    now_s = 0.0
    names = Failing(["127.0.0.1"])
    async with grpc_handler(f"{HOST}:{service.port}", names=names, monotonic_s=lambda: now_s) as handler:
        assert await handler.clean(call_of(handler, ROW)) == CleanupResult.done()
        now_s += RESOLVED_FOR_S
        assert await handler.clean(call_of(handler, ROW)) == CleanupResult.done()
    names = Failing(["127.0.0.1"])
    names.asked = [HOST]
    async with grpc_handler(f"{HOST}:{service.port}", names=names) as handler:
        assert "no resolver" in (await handler.clean(call_of(handler, ROW))).error


async def test_proxy_variables_are_ignored(service: GrpcService, monkeypatch: pytest.MonkeyPatch) -> None:
    async with silent_server(hang_up=True) as (proxy, heard):
        for name in ("grpc_proxy", "http_proxy", "https_proxy"):
            monkeypatch.setenv(name, f"http://{proxy}")
        async with grpc_handler(service.address) as handler:
            assert await handler.clean(call_of(handler, ROW)) == CleanupResult.done()
        assert heard == []


# -- TLS --------------------------------------------------------------------------------------------------------


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_certificates(tmp_path_factory.mktemp("tls") / "certificates")


def serving(folder: Path, name: str) -> grpc.ServerCredentials:
    pair = ((folder / f"{name}.key").read_bytes(), (folder / f"{name}.pem").read_bytes())
    return grpc.ssl_server_credentials([pair])


async def test_tls_accepts_matching_name_and_authority(certificates: Path) -> None:
    tls = {"authority": str(certificates / "ca.pem")}
    async with GrpcService(serving(certificates, "index")).served() as service:
        async with grpc_handler(f"{HOST}:{service.port}", tls=tls, plaintext=False) as handler:
            assert await handler.clean(call_of(handler, ROW)) == CleanupResult.done()
        async with grpc_handler(service.address, tls={**tls, "server_name": HOST}, plaintext=False) as handler:
            assert await handler.clean(call_of(handler, ROW)) == CleanupResult.done()


@pytest.mark.parametrize(
    ("certificate", "authority"),
    [("elsewhere", "ca"), ("expired", "ca"), ("forged", "ca"), ("index", "stranger"), ("index", "")],
)
async def test_a_wrong_certificate_gets_no_request(certificates: Path, certificate: str, authority: str) -> None:
    tls = {"authority": str(certificates / f"{authority}.pem")} if authority else {}
    async with GrpcService(serving(certificates, certificate)).served() as service:
        async with grpc_handler(f"{HOST}:{service.port}", tls=tls, plaintext=False) as handler:
            result = await handler.clean(call_of(handler, ROW))
        assert service.requests == []
    assert (result.verdict, result.retryable) == (Verdict.FAILED, True)
    assert "UNAVAILABLE" in result.error


# -- check ------------------------------------------------------------------------------------------------------


async def problems_of(service: GrpcService, **options: object) -> list[str]:
    given = {"address": service.address, "allow_addresses": LOOPBACK, "insecure_plaintext": True, **options}
    return list(await asyncio.to_thread(make_grpc_handler_factory(run_directly)(given, "index").check))


async def test_check_queries_health_only(service: GrpcService) -> None:
    assert await problems_of(service) == []
    await service.health.set(SERVICE, NOT_SERVING)
    (problem,) = await problems_of(service)
    assert "fails its health check" in problem
    assert service.requests == []


async def test_check_reports_bad_address_secret_or_tls(service: GrpcService, tmp_path: Path, closed_port) -> None:
    (problem,) = await problems_of(service, address=f"127.0.0.1:{closed_port}")
    assert f"127.0.0.1:{closed_port} cannot be reached" in problem
    missing = {"authority": str(tmp_path / "none.pem")}
    (problem,) = await problems_of(service, tls=missing, insecure_plaintext=False)
    assert "handlers.index.tls.authority" in problem
    (tmp_path / "none.pem").write_text("-----BEGIN CERTIFICATE-----\nno\n")
    (problem,) = await problems_of(service, tls=missing, insecure_plaintext=False)
    assert "cannot be used" in problem


async def test_a_service_without_health_passes_the_check() -> None:
    async with GrpcService(tells_health=False).served() as service:
        assert await problems_of(service) == []
