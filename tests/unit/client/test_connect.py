"""Where a client connects, what it presents there, and the forms of arguments that it takes."""

import asyncio
import datetime as dt
import re
import socket
import time
import traceback
from copy import copy
from pathlib import Path
from types import SimpleNamespace

import grpc
import pytest

from garbagetruck import (
    Cleanup,
    DeadlineExceeded,
    InvalidArgument,
    Tls,
    Unauthenticated,
    Unavailable,
    connect,
    connect_sync,
)
from garbagetruck.base.hosts import get_holder_hostname
from garbagetruck.client.connection.connection import Connection
from garbagetruck.client.connection.credentials import Credentials
from garbagetruck.client.connection.failures import build_not_sent_error
from garbagetruck.client.world import boottime_ns, real_world
from garbagetruck.v1 import cluster_pb2, lease_pb2, session_pb2
from tests.support.silent_proxy import behind
from tests.support.waiting import eventually
from tests.unit.client.fake_cluster import abort, acquired, nodes, refusal, truck_of, unavailable
from tests.unit.client.sessions import serve_session

TOKEN = "gtk_planted"


async def test_connect_reads_env_but_ignores_proxy(node, monkeypatch, closed_port):
    monkeypatch.setenv("GARBAGETRUCK_ENDPOINTS", node.address)
    monkeypatch.setenv("GARBAGETRUCK_NAMESPACE", "media")
    monkeypatch.setenv("https_proxy", f"http://127.0.0.1:{closed_port}")
    monkeypatch.setenv("no_proxy", "")
    node.answer("Acquire", acquired())
    truck = await connect(timeout="1m")
    lease = await truck.acquire("a", ttl="1h30m", grace=dt.timedelta(days=1))
    await truck.close()
    (sent,) = node.requests("Acquire")
    assert (sent.namespace, sent.ttl_ms, sent.grace_ms) == ("media", 5_400_000, 86_400_000)
    assert sent.holder.endswith(f"@{get_holder_hostname()}")
    assert str(lease).startswith("<Lease lease-1 on 'uploads/42' of 'resizer-7', fencing token 11, ")
    assert "attach" not in dir(truck)


async def test_cleanup_accepts_command_line_form(node, clock):
    node.answer("Acquire", acquired())
    path = {"path": "a=b"}
    forms = [
        "file:path=a=b",
        {"handler": "file", **path},
        {"handler": "file", "parameters": path},
        [Cleanup("file", path=Path("a=b"))],
    ]
    async with truck_of([node], clock) as truck:
        for form in forms:
            await truck.acquire("a", cleanup=form)
            assert node.requests("Acquire")[-1].cleanup.parameters == path
        for field, value in (
            ("cleanup", "file:a"),
            ("cleanup", path),
            ("cleanup", Cleanup("sql", id=1)),
            ("ttl", "30"),
            ("ttl", None),
            ("labels", {"a": 1}),
            ("holder", 7),
        ):
            with pytest.raises(InvalidArgument, match=rf"^{field}.*; write "):
                await truck.acquire("a", **{field: value})


async def test_i11_unconnected_call_raises_unavailable(clock):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        for address in (f"127.0.0.1:{silent.getsockname()[1]}", "no..name:7101"):  # too malformed for a DNS query
            async with connect(address) as truck:
                with pytest.raises(Unavailable, match="cannot connect"):
                    await truck.acquire("a", timeout=0.1)


async def test_i11_change_that_times_out_unsent_raises_unavailable(monkeypatch, closed_port):
    """The channel is ready, but its first health check gets no answer, so the request itself is never sent."""
    given_up = asyncio.Event()

    async def fail_to_connect(*_):
        await given_up.wait()
        raise build_not_sent_error("cannot connect")

    def give_up(*_):
        given_up.set()
        return True

    monkeypatch.setattr(Connection, "_send_attempt", fail_to_connect)
    monkeypatch.setattr(Connection, "_may_time_out_attempt", give_up)
    monkeypatch.setattr("garbagetruck.client.connection.connection.attempt_timeout_s", lambda *_, **__: 0.0)
    monkeypatch.setattr("garbagetruck.client.connection.connection.LAST_ATTEMPT_S_MIN", 3_600.0)
    async with connect(f"127.0.0.1:{closed_port}") as truck:
        with pytest.raises(Unavailable) as raised:
            await truck.acquire("a", timeout=60)
    assert isinstance(raised.value, DeadlineExceeded)  # which earlier versions raised


async def test_a_slow_link_connects():
    """In real time, unlike the `node` fixture, because gRPC's limit for connecting is."""
    async with nodes(1) as (node,), behind([node]) as (way,), connect(way.address, timeout=30) as truck:
        way.connecting_s = 1.3  # longer than any delay between two tries
        assert await truck.members() == ()


def test_macos_clock_runs_during_sleep(monkeypatch):
    monkeypatch.setattr("garbagetruck.client.world.IS_LINUX", False)
    monkeypatch.setattr("platform.system", lambda: "Darwin")
    monkeypatch.setattr(time, "clock_gettime_ns", {time.CLOCK_MONOTONIC_RAW: 7}.get)
    assert boottime_ns() == 7


async def test_token_reload_keeps_last_good_token(node, clock, tmp_path, caplog):
    async def echo(request, context):
        return cluster_pb2.ListMembersResponse(members=[{"id": dict(context.invocation_metadata())["authorization"]}])

    node.answer("ListMembers", echo)
    file = tmp_path / "token"
    file.write_text("gtk_old")
    async with truck_of([node], clock, token=file) as truck:
        for content in (f"\ufeff{TOKEN}\r\nsha256:00\r\n", "", f"{TOKEN} and more"):
            file.write_text(content)
            clock.advance(1)
            assert (await truck.members())[0].id == f"Bearer {TOKEN}"
    assert caplog.text.count("previous content stays") == 1
    assert TOKEN not in caplog.text


@pytest.mark.parametrize(
    "options",
    [{"token": f"{TOKEN}\0"}, {"token": Path(TOKEN)}, {"tls": Tls(__file__)}, {"tls": Tls(None, __file__, __file__)}],
)
def test_bad_credentials_are_refused_without_echo(options, closed_port):
    with pytest.raises(ValueError, match=r"^(token|tls)") as raised:
        connect(f"127.0.0.1:{closed_port}", **options)
    assert TOKEN not in "".join(traceback.format_exception(raised.value))


async def test_i21_endpoints_leave_the_other_variables_in_force(node, monkeypatch):
    monkeypatch.setenv("GARBAGETRUCK_NAMESPACE", "datasets")
    node.answer("Acquire", acquired())
    for options, expected in (({}, "datasets"), ({"namespace": "media"}, "media")):
        async with connect(node.address, **options) as truck:
            await truck.acquire("a", holder="h", ttl=30)
        assert node.requests("Acquire")[-1].namespace == expected


@pytest.mark.parametrize(("variable", "argument"), [("0", True), ("1", False)])
async def test_prefer_leader_overrides_its_variable(three, clock, monkeypatch, variable, argument):
    monkeypatch.setenv("GARBAGETRUCK_PREFER_LEADER", variable)
    for number, node in enumerate(three):
        node.trailing = (("garbagetruck-leader", three[2].address),)
        node.answer("Release", lease_pb2.ReleaseResponse(header={"node_id": f"n{number}", "leader_id": "n2"}))
    async with truck_of(three, clock, prefer_leader=argument) as truck:
        for _ in range(2):
            await truck.release("a")
    assert bool(three[2].calls) is argument


def test_i21_token_overrides_both_of_its_variables(monkeypatch, tmp_path):
    (tmp_path / "token").write_text("gtk_file")
    monkeypatch.setenv("GARBAGETRUCK_TOKEN_FILE", str(tmp_path / "token"))
    monkeypatch.setenv("GARBAGETRUCK_TOKEN", "gtk_variable")
    sent = [dict(Credentials(token=each, tls=None).metadata).get("authorization") for each in (None, TOKEN, "")]
    assert sent == ["Bearer gtk_file", f"Bearer {TOKEN}", None]


@pytest.mark.parametrize(
    ("tls", "files"),
    [
        (None, ["/AUTHORITY", "/CERTIFICATE", "/KEY"]),
        (Tls("/a"), ["/a", "/CERTIFICATE", "/KEY"]),
        (Tls(certificate="/c", key="/k"), ["/AUTHORITY", "/c", "/k"]),
        (Tls("/a", "", ""), ["/a"]),
        (True, ["/system", "/CERTIFICATE", "/KEY"]),
        (False, []),
    ],
)
def test_i21_each_tls_file_overrides_only_its_own_variable(monkeypatch, tls, files):
    for name in ("AUTHORITY", "CERTIFICATE", "KEY"):
        monkeypatch.setenv(f"GARBAGETRUCK_TLS_{name}", f"/{name}")
    monkeypatch.setattr("ssl.get_default_verify_paths", lambda: SimpleNamespace(cafile="/system"))
    monkeypatch.setattr(Credentials, "_load_tls_files", lambda _: None)
    assert Credentials(token="", tls=tls).sources == ("", bool(files), *map(Path, files))


@pytest.mark.parametrize("create", [connect, connect_sync])
@pytest.mark.parametrize("token", [TOKEN, Path("/not/written/yet")], ids=["text", "file"])
@pytest.mark.parametrize("host", ["192.0.2.1", "[2001:db8::1]", "node.invalid", "127.0.0.1.invalid", "127.999.0.1"])
def test_i21_token_does_not_leave_the_machine_without_tls(create, token, host, monkeypatch):
    """No client is opened, so nothing is sent anywhere."""
    endpoints = f"127.0.0.1:7101,{host}:7101"
    with pytest.raises(ValueError, match=rf"{re.escape(host)}:7101 without TLS.*GARBAGETRUCK_INSECURE_PLAINTEXT=1"):
        create(endpoints, token=token)
    create(endpoints, token="")
    create(endpoints, token=token, tls=True)
    create(endpoints, token=token, insecure_plaintext=True)
    create("localhost:7101,127.0.0.2:7101,[::1]:7101", token=token)
    monkeypatch.setenv("GARBAGETRUCK_INSECURE_PLAINTEXT", "1")
    create(endpoints, token=token)
    with pytest.raises(ValueError, match="without TLS"):
        create(endpoints, token=token, insecure_plaintext=False)


async def test_i21_token_for_loopback_goes_to_no_proxy(node, clock, monkeypatch, closed_port):
    monkeypatch.setenv("grpc_proxy", f"http://127.0.0.1:{closed_port}")
    monkeypatch.setenv("no_proxy", "")
    node.answer("Release", lease_pb2.ReleaseResponse())
    async with truck_of([node], clock, token=TOKEN) as truck:
        await truck.release("a")
    assert node.requests("Release")


async def test_token_is_not_sent_to_redirect_address(three, clock):
    three[0].answer(
        "Release", unavailable("NOT_LEADER", metadata={"leader": three[1].address}), lease_pb2.ReleaseResponse()
    )
    async with truck_of(three[:1], clock, token=TOKEN, timeout=60) as truck:
        await truck.release("a")
    assert not three[1].calls


async def test_leader_is_found_by_node_id(three, clock, closed_port):
    for number, node in enumerate(three):
        node.trailing = (("garbagetruck-leader", f"127.0.0.1:{closed_port}"),)
        node.answer("Release", lease_pb2.ReleaseResponse(header={"node_id": f"n{number}", "leader_id": "n2"}))
    async with truck_of(three, clock) as truck:
        for _ in range(5):
            await truck.release("a")
    assert [len(node.calls) for node in three] == [1, 1, 3]


async def test_i12_denied_heartbeat_does_not_lose_lease(three, clock):
    denied = refusal(grpc.StatusCode.PERMISSION_DENIED, "PERMISSION_DENIED")
    serve_session(three[0], 60_000)
    serve_session(three[1], 60_000)
    three[0].answer("RenewSession", denied)
    three[1].answer("RenewSession", session_pb2.RenewSessionResponse(remaining_ms=60_000, lease_count=0))
    three[1].answer("BatchRenew", lease_pb2.BatchRenewResponse(remaining_ms=[0], errors=[{"status": denied}]))
    async with truck_of(three[:2], clock) as truck, truck.session(ttl=60, resume=False) as session:
        lease = await session.acquire("a")
        clock.advance(25)
        await eventually(lambda: three[1].requests("BatchRenew"))
        clock.advance(25)
        await eventually(lambda: len(three[1].requests("RenewSession")) > 1)
        assert not lease.lost.is_set()


@pytest.mark.parametrize("content", ["", None], ids=["empty", "missing"])
async def test_i12_calls_are_sent_despite_bad_token_file(node, clock, tmp_path, caplog, content):
    """The cluster takes their refusal as a sign of life. The reads that prepare an acquire are refused, too."""

    async def by_token(request, context):
        if dict(context.invocation_metadata()).get("authorization") != f"Bearer {TOKEN}":
            await abort(context, refused)
        return acquired()

    file, refused = tmp_path / "token", refusal(grpc.StatusCode.UNAUTHENTICATED, "UNAUTHENTICATED")
    if content is not None:
        file.write_text(content)
    node.answer("WhoAmI", refused)
    node.answer("ListMembers", refused)
    node.answer("Acquire", by_token)
    async with truck_of([node], clock, token=file) as truck:
        with pytest.raises(Unauthenticated, match=r"is empty|cannot be read"):
            await truck.acquire("a", ttl=30, existing=True)
        assert [each.resource for each in node.requests("Acquire")] == ["a"]
        assert "without a token" in caplog.text
        file.write_text(TOKEN)
        clock.advance(1)
        assert (await truck.acquire("a", ttl=30)).id == "lease-1"


def test_world_is_hashable():
    world = real_world()
    assert hash(world) == hash(copy(world))
