"""What the Python and the Node.js client make of the proxies and certificates between them and a node."""

import asyncio
import datetime as dt
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from functools import partial

import grpc
import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec

from garbagetruck.base.addresses import split_address
from garbagetruck.cluster.access.issuing import Signed, make_api, write
from garbagetruck.v1 import event_pb2
from tests.end_to_end.client_drivers import Failed, ProcessDriver
from tests.support.waiting import eventually
from tests.unit.client.fake_cluster import Node, _Scripted, abort, acquired, hang, nodes, unavailable

LEASE = {"ttlMs": 3_600_000, "holder": "tester"}
NOW = dt.datetime.now(dt.UTC)
DAY = dt.timedelta(days=1)
FRAME_HEADER_BYTES = 9
DATA, RST_STREAM = 0, 3
RESETS = {"NO_ERROR": 0, "PROTOCOL_ERROR": 1, "INTERNAL_ERROR": 2, "REFUSED_STREAM": 7, "CANCEL": 8, "CALM": 11}


@asynccontextmanager
async def resetting(node, codes):
    """A proxy that puts RST_STREAM in the place of a message with "lease-1". Each time it uses up one of `codes`."""
    serving = []

    async def carry_requests(reader, writer):
        while data := await reader.read(65_536):
            writer.write(data)

    async def carry_answers(reader, writer):
        while True:
            header = await reader.readexactly(FRAME_HEADER_BYTES)
            payload, stream = await reader.readexactly(int.from_bytes(header[:3])), header[5:]
            if codes and header[3] == DATA and b"lease-1" in payload:
                writer.write(bytes([0, 0, 4, RST_STREAM, 0]) + stream + codes.pop().to_bytes(4))
            else:  # the trailers of a stream that was reset go on, because they change the table of headers
                writer.write(header + payload)

    async def serve(reader, writer):
        serving.append(asyncio.current_task())
        with closing(writer), suppress(asyncio.CancelledError, ConnectionError, EOFError):
            from_node, to_node = await asyncio.open_connection(*split_address(node.address))
            with closing(to_node):
                await asyncio.gather(carry_requests(reader, to_node), carry_answers(from_node, writer))

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        try:
            yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        finally:
            for task in serving:
                task.cancel()
            await asyncio.gather(*serving)


async def test_i6_a_call_that_a_proxy_resets_is_repeated(driver):
    codes = []
    async with nodes(1) as (node,), resetting(node, codes) as address:
        node.answer("Acquire", acquired())
        await driver("connect", address, timeoutMs=30_000)
        for name, code in RESETS.items():
            codes.append(code)
            node.calls.clear()
            assert (await driver("acquire", name, **LEASE))["id"] == "lease-1"
            first, second = node.requests("Acquire")
            assert first.request_id == second.request_id
        await driver("disconnect")


@pytest.mark.long
async def test_watch_resumes_after_proxy_reset(driver):
    """Each stream brings one event, and is reset in place of the next once the first has arrived."""

    async def has_seen(count):
        return len(await driver("seen")) >= count

    async def stream(request, context):
        index = request.from_index
        yield event_pb2.WatchResponse(events=[{"index": index}], next_index=index + 1)
        await arrived[index].wait()
        if codes:
            yield event_pb2.WatchResponse(events=[{"index": index + 1, "lease_id": "lease-1"}], next_index=index + 2)
        await hang(request, context)

    codes = list(RESETS.values())
    arrived = {index: asyncio.Event() for index in range(1, len(codes) + 2)}
    async with nodes(1) as (node,), resetting(node, codes) as address:
        node.answer("Watch", stream)
        await driver("connect", address)
        await driver("watch", fromIndex=1)
        for index, event in arrived.items():
            await eventually(partial(has_seen, index))
            event.set()
        assert ([each["index"] for each in await driver("seen")], codes) == (list(arrived), [])
        await driver("disconnect")


RESOLVER = """
const addresses = ["127.0.0.2", "127.0.0.2", "127.0.0.1"].map((address) => ({ address, family: 4 }));
require("node:dns").promises.lookup = async () => addresses;
"""
"""The shuffle of grpc-js 1.14 never puts the second address first, so this needs three."""


@pytest.mark.long
async def test_i15_a_name_leads_node_js_past_its_first_node(command_of, tmp_path, monkeypatch):
    """Resolvers sort a name's addresses, so a node that is cut off may always come first."""

    async def until_both_were_asked(request, context):
        if not (first.calls and second.calls):
            await abort(context, unavailable("NO_LEADER"))
        return acquired()

    command = command_of("node")
    (tmp_path / "resolver.js").write_text(RESOLVER)
    monkeypatch.setenv("NODE_OPTIONS", f"--require {tmp_path / 'resolver.js'}")
    async with nodes(1) as (second,), ProcessDriver.running(*command) as driver, AsyncExitStack() as stack:
        _, port = split_address(second.address)
        first = Node(f"127.0.0.2:{port}")
        await first.start()
        stack.push_async_callback(first.stop)
        for node in (first, second):
            node.answer("Acquire", until_both_were_asked)
        await driver("connect", f"localhost:{port}", timeoutMs=55_000)
        assert (await driver("acquire", "a", **LEASE))["id"] == "lease-1"


def authority(name, issuer=None):
    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, name)])
    signer, signer_key = (issuer.certificate.subject, issuer.key) if issuer else (subject, key)
    builder = x509.CertificateBuilder(signer, subject, key.public_key(), x509.random_serial_number())
    builder = builder.not_valid_before(NOW - DAY).not_valid_after(NOW + DAY)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
    return Signed(builder.sign(signer_key, hashes.SHA256()), key)


@pytest.mark.long
async def test_intermediate_ca_is_trusted_not_its_sibling(driver, tmp_path):
    root = authority("root")
    issuer = authority("issuer", root)
    write(tmp_path, "issuer", issuer)
    write(tmp_path, "sibling", authority("sibling", root))
    write(tmp_path, "api", make_api(issuer, ["localhost"], now=NOW, days=1))
    chain = (tmp_path / "api.pem").read_bytes() + (tmp_path / "issuer.pem").read_bytes()
    credentials = grpc.ssl_server_credentials([((tmp_path / "api.key").read_bytes(), chain)])
    node = Node("127.0.0.1:0")
    node.answer("Acquire", acquired())
    server = grpc.aio.server(handlers=[_Scripted(node)])
    address = f"127.0.0.1:{server.add_secure_port(node.address, credentials)}"
    await server.start()
    try:
        await driver("connect", address, tls={"authority": tmp_path / "issuer.pem"}, timeoutMs=30_000)
        assert (await driver("acquire", "a", **LEASE))["id"] == "lease-1"
        await driver("connect", address, tls={"authority": tmp_path / "sibling.pem"}, timeoutMs=1_000)
        with pytest.raises(Failed, match=r"^unavailable .*cannot connect.*(?i:verif|issuer)"):
            await driver("acquire", "a", **LEASE)
        await driver("disconnect")
    finally:
        await server.stop(None)
