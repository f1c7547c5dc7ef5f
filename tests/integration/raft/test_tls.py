"""Three replicas that talk over TLS, and callers that should not be heard."""

import asyncio
import datetime as dt
import ssl
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from garbagetruck.cluster.access.issuing import ensure_authority, make_api, make_node, renew, write
from garbagetruck.cluster.raft import wire
from garbagetruck.cluster.raft.tls import Credentials, TlsFiles, load
from garbagetruck.cluster.raft.wire import encode_frame
from tests.integration.raft.authorities import certificates
from tests.integration.raft.replicas import CALM, IDS, Trio, trio
from tests.support.waiting import eventually

PATIENT = replace(CALM, election_timeout_ms_max=60_000, connection_timeout_ms=60_000)
"""The longest election timeout also limits a handshake, which a stall must not outlast."""


async def refused(nodes: Trio, cause: str, *, by: str) -> None:
    """Wait until a node has counted a refusal."""
    await eventually(lambda: bool(nodes.replicas[by].refusals.get(cause)))


async def call(port: int, context: ssl.SSLContext | None, *messages: wire.Message) -> bytes:
    """Connect, say something, and return what is answered until the other side ends it."""
    reader, writer = await asyncio.open_connection(
        "127.0.0.1", port, ssl=context, server_hostname="" if context else None
    )
    for message in messages:
        writer.write(encode_frame(message))
    try:
        return await reader.read()
    except ConnectionError, ssl.SSLError:
        return b""
    finally:
        writer.close()


def hello(node_id: str, to: str) -> wire.Hello:
    return wire.Hello(wire.PROTOCOL, "c", 1, node_id, f"disk-{node_id}", to, wire.FORMAT)


async def test_replication_and_failover_work_over_tls(tmp_path: Path) -> None:
    async with trio(tmp_path, CALM, tls=certificates(tmp_path / "tls", *IDS)) as nodes:
        leader = await nodes.leader()
        large = [bytes([number]) * 1_000_000 for number in range(5)]
        nodes.propose(leader, *large, b"a")
        await nodes.applied(b"a", *large)
        follower = await nodes.hand_over()
        await nodes.stop(follower)
        successor = await nodes.leader()
        nodes.propose(successor, b"b")
        await nodes.applied(b"b")
        await nodes.start(follower)
        await nodes.applied(b"b")


@pytest.mark.parametrize(
    ("caller", "cause"),
    [
        pytest.param(lambda folder: None, "TLS handshake failed", id="no TLS at all"),
        pytest.param(
            lambda folder: certificates(folder / "a", "n3")("n3"), "TLS handshake failed", id="another authority"
        ),
        pytest.param(
            lambda folder: certificates(folder / "b", "n3", now=dt.datetime.now(dt.UTC) - dt.timedelta(days=9))("n3"),
            "TLS handshake failed",
            id="an expired one",
        ),
    ],
)
async def test_untrusted_certificate_is_refused(
    tmp_path: Path, caller: Callable[[Path], TlsFiles | None], cause: str
) -> None:
    files = caller(tmp_path)
    context = None
    if files is not None:
        context = load(files).client
        context.verify_mode = ssl.CERT_NONE
    async with trio(tmp_path, PATIENT, tls=certificates(tmp_path / "tls", *IDS), starting=["n1"]) as nodes:
        assert (
            await call(nodes.port("n1"), context, hello("n3", "n1"), wire.RequestVote(99, 99, 99, transfer=True)) == b""
        )
        await refused(nodes, cause, by="n1")
        assert nodes.replicas["n1"].status.term == 0


async def test_missing_certificate_is_refused(tmp_path: Path) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    nodes = Trio(tmp_path, PATIENT, tls=certificates(tmp_path / "tls", *IDS))
    await nodes.start("n1")
    assert await call(nodes.port("n1"), context, hello("n3", "n1")) == b""
    await refused(nodes, "TLS handshake failed", by="n1")
    await nodes.stop("n1")


async def test_certificate_of_other_node_is_refused(tmp_path: Path) -> None:
    files = certificates(tmp_path / "tls", *IDS)
    async with trio(tmp_path, PATIENT, tls=files, starting=["n1"]) as nodes:
        answer = await call(nodes.port("n1"), load(files("n2")).client, hello("n3", "n1"))
        assert b"certificate of another node" in answer
        await refused(nodes, "certificate of another node", by="n1")


async def test_certificate_of_other_cluster_is_refused(tmp_path: Path) -> None:
    files = certificates(tmp_path / "tls", *IDS, cluster_id="other")
    nodes = Trio(tmp_path, PATIENT, tls=files)
    await nodes.start("n1")
    answer = await call(nodes.port("n1"), load(files("n3")).client, hello("n3", "n1"))
    assert b"certificate of another node" in answer
    await nodes.stop("n1")


async def test_tls_1_2_is_refused(tmp_path: Path) -> None:
    files = certificates(tmp_path / "tls", *IDS)
    context = load(files("n3")).client
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    nodes = Trio(tmp_path, PATIENT, tls=files)
    await nodes.start("n1")
    with pytest.raises((ssl.SSLError, ConnectionError)):
        await call(nodes.port("n1"), context)
    await refused(nodes, "TLS handshake failed", by="n1")
    await nodes.stop("n1")


@pytest.mark.long
async def test_stalled_handshake_times_out(tmp_path: Path) -> None:
    async with trio(tmp_path, tls=certificates(tmp_path / "tls", *IDS), starting=["n1"]) as nodes:
        assert await call(nodes.port("n1"), None) == b""
        await refused(nodes, "TLS handshake too slow", by="n1")


async def test_handshakes_beyond_the_limit_cut_others_off(tmp_path: Path) -> None:
    settings = replace(PATIENT, strangers_max=4)
    async with trio(tmp_path, settings, tls=certificates(tmp_path / "tls", *IDS), starting=["n1"]) as nodes:
        silent = [asyncio.create_task(call(nodes.port("n1"), None)) for _ in range(6)]
        await eventually(lambda: sum(each.done() for each in silent) == 2)
        await eventually(lambda: nodes.replicas["n1"].refusals.get("too many strangers") == 2)
    assert await asyncio.gather(*silent) == [b""] * 6


async def test_separate_client_certificate_is_used_to_dial(tmp_path: Path) -> None:
    folder, now = tmp_path / "tls", dt.datetime.now(dt.UTC)
    second, files = certificates(folder, *IDS), {}
    for each in IDS:
        write(folder, f"server-{each}", make_api(ensure_authority(folder, "ca", "c", now), [each], now=now, days=1))
        files[each] = replace(second(f"server-{each}"), client=(second(each).certificate, second(each).key))
    async with trio(tmp_path, PATIENT, tls=files.get, starting=["n1", "n2"]) as nodes:
        await eventually(lambda: all(each.status.connected for each in nodes.replicas.values()))
        assert await call(nodes.port("n1"), load(second("server-n3")).client, hello("n3", "n1")) == b""
        await refused(nodes, "TLS handshake failed", by="n1")


async def test_unusable_tls_files_are_named_at_start(tmp_path: Path) -> None:
    files = certificates(tmp_path / "tls", "n1")
    nodes = Trio(tmp_path, tls=lambda _: replace(files("n1"), authority=tmp_path / "none.pem"))
    with pytest.raises(OSError, match=r"TLS authority .*none\.pem"):
        await nodes.start("n1")
    nodes = Trio(tmp_path, tls=lambda _: replace(files("n1"), key=files("n1").authority))
    with pytest.raises(OSError, match=r"TLS certificate .*n1\.pem with key .*ca\.pem"):
        await nodes.start("n1")


async def test_renewed_certificates_load_without_restart(tmp_path: Path) -> None:
    """Nodes outlive their certificates. Without reloading, they could not reconnect after the expiry."""
    files = certificates(tmp_path / "old", *IDS, now=dt.datetime.now(dt.UTC) - dt.timedelta(days=9))
    renewed = certificates(tmp_path / "new", *IDS)
    caller = load(renewed("n2")).client
    caller.verify_mode = ssl.CERT_NONE  # whom n1 believes is looked at here
    nodes = Trio(tmp_path, PATIENT, tls=files)
    await nodes.start("n1")
    try:
        assert await call(nodes.port("n1"), caller, hello("n3", "n1")) == b""
        renewed("n1").certificate.replace(files("n1").certificate)
        assert await call(nodes.port("n1"), caller, hello("n3", "n1")) == b"", "its key is still the old one"
        renewed("n1").key.replace(files("n1").key)
        renewed("n1").authority.replace(files("n1").authority)
        answer = await call(nodes.port("n1"), caller, hello("n3", "n1"))
        assert b"certificate of another node" in answer, "it was heard"
    finally:
        await nodes.stop("n1")


@pytest.mark.parametrize("mistake", ["expired", "for servers only"])
def test_invalid_renewed_certificate_is_ignored(tmp_path: Path, mistake: str) -> None:
    now = dt.datetime.now(dt.UTC)
    authority = ensure_authority(tmp_path, "ca", "c", now)
    write(tmp_path, "n1", make_node(authority, cluster_id="c", node_id="n1", now=now, days=1))
    credentials = Credentials(TlsFiles(tmp_path / "n1.pem", tmp_path / "n1.key", tmp_path / "ca.pem"))
    before = credentials.contexts()
    if mistake == "expired":
        renew(tmp_path, "n1", now=now - dt.timedelta(days=2), days=1)
    else:
        write(tmp_path, "api", make_api(authority, ["n1"], now=now, days=1))
        for suffix in ("pem", "key"):
            (tmp_path / f"api.{suffix}").replace(tmp_path / f"n1.{suffix}")
    assert credentials.contexts() is before
