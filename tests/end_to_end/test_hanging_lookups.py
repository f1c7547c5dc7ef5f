"""A real node whose resolver never answers for some names. A preloaded `getaddrinfo` stands in for the resolver."""

import asyncio
import os
import socket
import ssl
import subprocess
import sys
import threading
from contextlib import AsyncExitStack, suppress

import pytest

from garbagetruck.cluster.local.layout import UpOptions, plan_cluster, write_node_configs
from garbagetruck.cluster.raft.network import ResolvingLoop
from tests.cluster_fixtures.ports import free_base_port
from tests.integration.cleanup.certificates import HOST, serving, write_certificates
from tests.programs import program

RESOLVER = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

/* Names that begin with "hangs" are printed and never answered. Every other name is 127.0.0.1. */
int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **found) {
    if (name && !strncmp(name, "hangs", 5)) {
        dprintf(1, "%s\n", name);
        for (;;) pause();
    }
    return ((__typeof__(&getaddrinfo))dlsym(RTLD_NEXT, "getaddrinfo"))("127.0.0.1", service, hints, found);
}
"""
NODE = """
from garbagetruck.cluster.cleanup import registry
from garbagetruck.cluster.node.__main__ import main
registry.START_WAIT_S = 0
main()
"""
STORE = """
[handlers.blobs]
kind = "s3"
endpoint_url = "https://hangs-store.test"
fence = "none"
buckets = { uploads = ["*"] }
credentials = { access_key_id = { env = "KEY" }, secret_access_key = { env = "KEY" } }
"""


@pytest.mark.long
async def test_hung_lookups_do_not_block_raft_lookups(tmp_path):
    library, base = tmp_path / "resolver.so", free_base_port(3)
    compiler = [program("cc"), "-shared", "-fPIC", "-o", library, "-xc", "-", "-ldl"]
    await asyncio.to_thread(subprocess.run, compiler, input=RESOLVER, text=True, check=True)
    options = UpOptions(data_dir=tmp_path / "cluster", nodes=3, base_port=base)
    options.data_dir.mkdir()
    write_node_configs(plan_cluster(options, new_cluster_id="tests"), options)
    raft_port, config = base + 202, options.data_dir / "n1.toml"
    text = config.read_text().replace(f"127.0.0.1:{raft_port}", f"member.test:{raft_port}")
    text = text.replace(f"127.0.0.1:{base + 203}", f"hangs-member.test:{base + 203}")
    config.write_text(text + STORE)
    environ = {"LD_PRELOAD": str(library), "KEY": "key", "GARBAGETRUCK_RAFT_INSECURE_PLAINTEXT": "true"}
    command = [sys.executable, "-c", NODE, "--config", config, "--bootstrap"]

    async with AsyncExitStack() as stack, asyncio.timeout(60):
        member = stack.enter_context(socket.create_server(("127.0.0.1", raft_port)))
        member.settimeout(0)
        node = await asyncio.create_subprocess_exec(*command, env=os.environ | environ, stdout=subprocess.PIPE)
        stack.push_async_callback(node.communicate)
        stack.callback(node.kill)
        awaited = {"hangs-member.test", "hangs-store.test"}
        while awaited:
            awaited.discard((await node.stdout.readuntil()).decode().strip())
        with suppress(BlockingIOError):
            while True:
                member.accept()[0].close()
        for _ in range(2):  # the first connection may stem from an earlier look-up
            (await asyncio.get_running_loop().sock_accept(member))[0].close()


def test_retries_share_lookup_and_verify_hostname(tmp_path, monkeypatch):
    folder, asked, answers = write_certificates(tmp_path / "tls"), [], threading.Event()
    context = ssl.create_default_context(cafile=folder / "ca.pem")

    def resolve(host, port, *_):
        asked.append(host)
        answers.wait()
        return [(socket.AF_INET, socket.SOCK_STREAM, 0, "", (each, port)) for each in ("127.0.0.2", "127.0.0.1")]

    async def connect():
        loop = asyncio.get_running_loop()
        async with await loop.create_server(asyncio.Protocol, "127.0.0.1", 0, ssl=serving(folder, "index")) as server:
            port = server.sockets[0].getsockname()[1]
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0):
                    await asyncio.open_connection(HOST, port, ssl=context)
            loop.call_soon(answers.set)
            _, writer = await asyncio.open_connection(HOST, port, ssl=context)
            writer.close()
            await writer.wait_closed()
            assert asked == [HOST]
            with pytest.raises(ssl.SSLCertVerificationError):
                await asyncio.open_connection("another.test", port, ssl=context)

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    loop = ResolvingLoop(lambda target, name: threading.Thread(target=target, name=name, daemon=True))
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(connect())
