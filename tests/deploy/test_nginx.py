"""The Python client behind nginx, which resets a stream when the node that serves it is killed."""

import asyncio
import os
import signal
import socket
import subprocess
from contextlib import aclosing, contextmanager

import pytest

import garbagetruck
from tests.cluster_fixtures.local import LocalCluster
from tests.programs import program

pytestmark = [pytest.mark.long, pytest.mark.deploy]

CONFIGURATION = """
daemon off;
master_process off;
user {user} {group};
pid nginx.pid;
events {{}}
http {{
    access_log off;
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    scgi_temp_path scgi;
    uwsgi_temp_path uwsgi;
    upstream nodes {{ server {first}; {others} }}
    server {{
        listen {address};
        http2 on;
        location / {{ grpc_pass grpc://nodes; }}
    }}
}}
"""


@contextmanager
def nginx(folder, cluster, first):
    """Yield the address of a proxy that sends every call to the node `first` while that lives."""
    with socket.create_server(("127.0.0.1", 0)) as listening:
        address = f"127.0.0.1:{listening.getsockname()[1]}"
        others = " ".join(f"server {node.api} backup;" for node in cluster.nodes.values() if node.id != first)
        owner = {"user": folder.owner(), "group": folder.group()}
        text = CONFIGURATION.format(address=address, first=cluster.nodes[first].api, others=others, **owner)
        (folder / "nginx.conf").write_text(text)
        command = [program("nginx"), "-p", folder, "-e", "stderr", "-c", folder / "nginx.conf"]
        inherited = os.environ | {"NGINX": f"{listening.fileno()};"}
        with subprocess.Popen(command, env=inherited, pass_fds=[listening.fileno()]) as process:
            try:
                yield address
            finally:
                process.kill()


async def test_watch_survives_node_kill(tmp_path):
    with LocalCluster(tmp_path / "cluster") as cluster, nginx(tmp_path, cluster, "n1") as address:
        async with (
            garbagetruck.connect(address, timeout=30) as truck,
            aclosing(truck.watch(from_index=1, types=["lease_acquired"])) as events,
        ):
            await truck.acquire("before", ttl="1h")
            assert (await anext(events)).resource == "before"
            await asyncio.to_thread(cluster.signal, "n1", signal.SIGKILL)
            await truck.acquire("after", ttl="1h")
            assert (await anext(events)).resource == "after"


async def test_worker_survives_node_kill(tmp_path):
    ready, deleted = asyncio.Event(), asyncio.Queue()

    async def delete(task):
        deleted.put_nowait(task.path)

    with LocalCluster(tmp_path / "cluster") as cluster, nginx(tmp_path, cluster, "n1") as address:
        async with asyncio.TaskGroup() as group, garbagetruck.connect(address, timeout=30) as truck:
            group.create_task(truck.work("worker", delete, on_ready=ready.set))
            await ready.wait()
            await asyncio.to_thread(cluster.signal, "n1", signal.SIGKILL)
            await truck.release(await truck.acquire("after", ttl="1h", grace=0, cleanup="worker:path=after"))
            assert await deleted.get() == "after"
