"""Without enforced grants, each port serves only the node's own user and root."""

import asyncio
import os
import socket
from contextlib import aclosing, asynccontextmanager, suppress

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from garbagetruck.base.units import DAY_MS
from garbagetruck.cluster.access.certificates import ApiTls
from garbagetruck.cluster.access.grants import Mode
from garbagetruck.cluster.access.guard import Access
from garbagetruck.cluster.access.issuing import API_AUTHORITY, ensure_loopback_certificates
from garbagetruck.cluster.access.local_users import OWN_USER_ONLY, LocalUsers, Owner
from garbagetruck.cluster.members.identity import DataFolder
from garbagetruck.cluster.raft.network import TcpNetwork
from garbagetruck.cluster.raft.settings import RaftMember
from tests.support.integrity import state_of
from tests.support.users import BOB, needs_root
from tests.unit.api.callers import BY_ROLE, METHODS, Caller, file
from tests.unit.api.stand import closed, refusal, stand
from tests.unit.api.valid_requests import GOOD
from tests.unit.observe.site import PAGES, served

pytestmark = needs_root


@asynccontextmanager
async def through_bob(port):
    """Yields a port whose connections go on to `port` from a socket of Bob."""

    async def copy(reader, writer):
        with suppress(OSError):
            while data := await reader.read(65_536):
                writer.write(data)
        writer.close()

    async def relay(reader, writer):
        onward = socket.create_connection(("127.0.0.1", port))
        os.fchown(onward.fileno(), BOB, BOB)
        answers, requests = await asyncio.open_connection(sock=onward)
        await asyncio.gather(copy(reader, requests), copy(answers, writer))

    async with await asyncio.start_server(relay, "127.0.0.1", 0) as server:
        try:
            yield server.sockets[0].getsockname()[1]
        finally:
            server.abort_clients()


@asynccontextmanager
async def bobs_channel(api):
    async with through_bob(api.port) as port, grpc.aio.insecure_channel(f"127.0.0.1:{port}") as channel:
        yield channel


@pytest.mark.parametrize("mode", [Mode.OFF, Mode.OBSERVE])
async def test_i21_another_user_is_refused_every_method_even_with_a_token(tmp_path, mode):
    async with stand(access=closed(tmp_path, BY_ROLE, mode, own_user_only=True)) as api, bobs_channel(api) as channel:
        assert await Caller(api.channel).reason("GetStatus") == "OK"
        with api.untouched():
            for name, method in METHODS.items():
                fields = GOOD.get(f"{method.containing_service.name}.{name}", {})
                assert await Caller(channel, "admin").reason(name, **fields) == "PERMISSION_DENIED", name
        listing = iter([reflection_pb2.ServerReflectionRequest(list_services="")])
        told = await refusal(reflection_pb2_grpc.ServerReflectionStub(channel).ServerReflectionInfo(listing))
        assert told.status.message == OWN_USER_ONLY
        await health_pb2_grpc.HealthStub(channel).Check(health_pb2.HealthCheckRequest())


async def test_i21_tls_ports_refuse_another_user(tmp_path):
    ensure_loopback_certificates(tmp_path, clients=["bob"])
    authority = tmp_path / f"{API_AUTHORITY}.pem"
    tls = ApiTls(tmp_path / "api-localhost.pem", tmp_path / "api-localhost.key", *["127.0.0.1:0"] * 2, authority)
    files = authority, tmp_path / "client-bob.key", tmp_path / "client-bob.pem"
    credentials = grpc.ssl_channel_credentials(*(each.read_bytes() for each in files))
    async with stand(access=closed(tmp_path, "", Mode.OFF, own_user_only=True, tls=tls)) as api:
        for own in api.server.tls_port, api.server.certificates_port:
            async with through_bob(own) as bobs:
                for port, reason in (own, "OK"), (bobs, "PERMISSION_DENIED"):
                    async with grpc.aio.secure_channel(f"127.0.0.1:{port}", credentials) as channel:
                        assert await Caller(channel).reason("GetStatus") == reason


@pytest.mark.parametrize("method", ["Renew", "KeepAlive", "RenewSession", "KeepSessionAlive", "AttachSession"])
async def test_i12_refused_user_loses_nothing(method):
    async with stand(access=Access(own_user_only=True)) as api, bobs_channel(api) as channel:
        earlier = Caller(api.channel)
        session = (await earlier("OpenSession", holder="app", ttl_ms=60_000)).session
        within = {"session_id": session.id} if "Session" in method else {}
        lease = await earlier.acquire("a", holder="app", cleanup=file("a"), **within)
        field, value = ("session_id", session.id) if within else ("lease_id", lease.id)
        named = {f"{field}s": [value]} if method.startswith("Keep") else {field: value}
        assert await Caller(channel).reason(method, **named) == "PERMISSION_DENIED"
        api.gateway.apply(at_ms=api.gateway.clock_ms + 120_000)
        assert [each.id for each in (await earlier("GetResource", resource="a")).resource.holds] == ["holder-refused"]


@pytest.mark.parametrize(("closed_days_ago", "is_held"), [(1, True), (32, False), (None, False)])
async def test_i12_refused_listing_protects_only_where_others_were_served(closed_days_ago, is_held):
    access = Access(own_user_only=True)
    access.others_served_until_ms = access.wall_ms() - closed_days_ago * DAY_MS if closed_days_ago else 0
    async with stand(access=access) as api, bobs_channel(api) as channel:
        await Caller(api.channel).acquire("a", holder="app", cleanup=file("a"))
        api.gateway.apply(at_ms=api.gateway.clock_ms + 1_000)
        assert await Caller(channel).reason("ListLeases") == "PERMISSION_DENIED"
        api.gateway.apply(at_ms=api.gateway.clock_ms + 120_000)
        assert bool((await Caller(api.channel)("GetResource", resource="a")).resource.holds) is is_held


def test_folder_remembers_when_it_closed_to_other_users(tmp_path):
    def start(now_ms, *, own_user_only):
        return DataFolder(tmp_path).record_served_users(own_user_only=own_user_only, has_run=now_ms > 1, now_ms=now_ms)

    starts = enumerate([True, True, False, True, True], start=1)
    assert [start(now_ms, own_user_only=each) for now_ms, each in starts] == [0, 0, 0, 4, 4]


async def test_holder_that_died_during_its_renewal_gets_no_hold(monkeypatch):
    async with stand(access=Access(own_user_only=True)) as api:
        lease = await Caller(api.channel).acquire("a", holder="app", cleanup=file("a"))
        monkeypatch.setattr(LocalUsers, "find_owner", lambda *_: Owner.GONE)
        assert await Caller(api.channel).reason("Renew", lease_id=lease.id) == "PERMISSION_DENIED"
        assert not state_of(api.gateway.machine).lockouts.rows


async def test_i21_another_user_gets_only_the_probes():
    async with served(Access(own_user_only=True)) as site, through_bob(site.port) as port:
        asked = await site.get("/do/pause")
        assert (await site.get("/metrics")).status == 200
        site.url = f"http://127.0.0.1:{port}"
        with site.api.untouched():
            refused = [await site.get(each) for each in (*PAGES, "/metrics", "/login", "/static/console.js")]
            for page in *refused, await site.confirm(asked):
                assert (page.status, OWN_USER_ONLY in page.body) == (403, True)
        assert [(await site.get(each)).status for each in ("/livez", "/readyz")] == [200, 200]


async def test_i21_web_page_cannot_read_the_metrics_through_its_own_name():
    async with served(Access(own_user_only=True)) as site:
        assert (await site.get("/metrics", headers={"Host": "evil.example"})).status == 421


class Events(asyncio.Queue):
    """Owns links, and notes each one that opens and each refusal."""

    def on_open(self, link):
        self.put_nowait("open")
        link.close()

    def on_lost(self, link): ...


class Network(TcpNetwork):
    aclose = TcpNetwork.close


@pytest.mark.parametrize(("own_user_only", "event"), [(True, "another user"), (False, "open")])
async def test_i21_plaintext_link_to_another_user_never_opens(own_user_only, event):
    events = Events()
    network = Network(
        tls=None,
        own_user_only=own_user_only,
        handshake_s=60,
        strangers_max=4,
        monotonic_ns=int,
        refuse=lambda cause, *_: events.put_nowait(cause),
        on_bug=events.put_nowait,
    )
    async with aclosing(network):
        with socket.socket() as reserved, socket.socket() as caller, socket.create_server(("127.0.0.1", 0)) as squatter:
            reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            reserved.bind(("127.0.0.1", 0))
            await network.listen(RaftMember("n1", "{}:{}".format(*reserved.getsockname())), events)
            for each in caller, squatter:
                os.fchown(each.fileno(), BOB, BOB)
            caller.connect(reserved.getsockname())
            assert await events.get() == event
            await network.dial(RaftMember("n2", "{}:{}".format(*squatter.getsockname())), events)
            assert await events.get() == event
