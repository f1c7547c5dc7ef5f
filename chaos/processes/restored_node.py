"""Restores the cluster on a new node with `snapshot restore`, following the disaster recovery runbook.

The new node has its own addresses and data folder, but cleans the same files as the old cluster.
"""

import asyncio
import json
import os
import signal
from pathlib import Path
from typing import Any

import tomlkit

from garbagetruck.base.children import python
from garbagetruck.chaos.processes.cluster import (
    POLL_S,
    READY_TIMEOUT_S,
    Cluster,
    ClusterFailed,
    fail_after,
    fetch_status,
)
from garbagetruck.chaos.processes.orders import build_node_command
from garbagetruck.client.connection.endpoints import Stubs
from garbagetruck.cluster.local.ports import HTTP_PORT_OFFSET, PEER_PORT_OFFSET, RAFT_PORT_OFFSET, free_base_port
from garbagetruck.cluster.local.supervisor import build_node_environment, start_process_with_log_file

ID = "r1"
GARBAGETRUCK = (*python(), "-c", "from garbagetruck.cli.main import main; main()")
OFFSETS = {"api": 0, "http": HTTP_PORT_OFFSET, "raft": RAFT_PORT_OFFSET, "peer": PEER_PORT_OFFSET}
RESTORE_TIMEOUT_S = 60.0


class RestoredCluster:
    """A one-node cluster that is restored from the backup of the `old` cluster.

    After `open`, it serves requests with its cleanups paused. Always call `close`, even if `open` fails.
    """

    stubs: Stubs

    def __init__(self, old: Cluster) -> None:
        self.report: dict[str, Any] = {}
        """The parsed JSON output of `snapshot restore`. Empty until the restore has succeeded."""
        self._old = old
        self._folder = old.folder / "elsewhere"
        self._process: asyncio.subprocess.Process | None = None

    async def open(self) -> None:
        self._folder.mkdir()
        base_port = free_base_port(1)
        addresses = {part: f"127.0.0.1:{base_port + offset + 1}" for part, offset in OFFSETS.items()}
        config = self._write_config(addresses)
        await self._restore(config)
        command = build_node_command(self._folder, ID, self._old.plug_ins, config)
        log = self._folder / f"{ID}.log"
        self._process = await start_process_with_log_file(command, log, build_node_environment(os.environ))
        self.stubs = Stubs(self._old.channel(addresses["api"]))
        async with fail_after(f"the restored cluster (see {log}) does not serve", READY_TIMEOUT_S):
            while not (status := await fetch_status(self.stubs)) or status.leader_id != ID:  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)

    def _write_config(self, addresses: dict[str, str]) -> Path:
        """Write a copy of an old node's configuration with the new addresses and data folder, and return its path."""
        (any_node, *_) = self._old.nodes.values()
        assert self._old.database is not None, "there is nothing to restore from"
        content = tomlkit.parse(any_node.config.read_text(encoding="utf-8")).unwrap()
        content["cluster"]["members"] = [{"id": ID, **addresses}]
        content["node"] = {"id": ID, "data_dir": str(self._folder / ID)}
        content["storage"]["dsn"] = self._old.database.dsn
        config = self._folder / f"{ID}.toml"
        config.write_text(tomlkit.dumps(content), encoding="utf-8")
        return config

    async def _restore(self, config: Path) -> None:
        """Run `snapshot restore`. If it fails, raise `ClusterFailed` with the command's error output."""
        assert self._old.database is not None
        arguments = ["snapshot", "restore", "--from", self._old.database.dsn, "--config", str(config)]
        restoring = await asyncio.create_subprocess_exec(
            *GARBAGETRUCK,
            *arguments,
            "--old-cluster-is-dead",
            "--yes",
            "-o",
            "json",
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            env={name: value for name, value in os.environ.items() if not name.startswith("GARBAGETRUCK_")},
        )
        try:
            async with asyncio.timeout(RESTORE_TIMEOUT_S):
                output, failure = await restoring.communicate()
        finally:
            if restoring.returncode is None:
                restoring.kill()
                await restoring.wait()
        if restoring.returncode:
            raise ClusterFailed(
                f"`snapshot restore` exited with code {restoring.returncode}: {failure.decode(errors='replace')}"
            )
        self.report = json.loads(output)

    async def close(self) -> None:
        """Kill the restored node if it is running. Idempotent."""
        if self._process is not None and self._process.returncode is None:
            self._process.send_signal(signal.SIGKILL)
            await self._process.wait()
