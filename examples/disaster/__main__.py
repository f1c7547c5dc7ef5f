"""`python -m examples.disaster` kills three nodes under load, deletes their disks, and restores the cluster.

It runs the manual's commands for a restore, and prints one JSON object for each run. With `--runs`, a last line
gives the median and the worst loss. The exit code is 0 if at most the last second of leases was lost, no file was
deleted, and every session continued by itself. It leaves no process and no folder behind.
"""

import argparse
import asyncio
import json
import os
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import garbagetruck
from examples.disaster.load import Load
from garbagetruck.base.children import python
from garbagetruck.client.errors import GarbageTruckError
from garbagetruck.storage.embedded.server import EmbeddedPostgres, find_binaries

LOST_MS_MAX = 1_000
BASE_PORT = 8_300
START_TIMEOUT_S = 90.0
WATCH_S = 3.0
"""How long to watch the restored cluster for wrong deletions."""
GARBAGETRUCK = (*python(), "-c", "from garbagetruck.cli.main import main; main()")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m examples.disaster")
    parser.add_argument("--seconds", type=float, default=8.0, help="how long the load runs before the disaster")
    parser.add_argument("--rate", type=int, default=500, help="acquires per second")
    parser.add_argument("--base-port", type=int, default=BASE_PORT)
    parser.add_argument("--runs", type=int, default=1, help="how many disasters to run and summarize")
    options = parser.parse_args()
    verdicts: list[dict[str, Any]] = []
    for number in range(1, max(1, options.runs) + 1):
        if options.runs > 1:
            _say(f"run {number} of {options.runs}")
        verdicts.append(_run_once(options))
        print(json.dumps(verdicts[-1]), flush=True)
    if options.runs > 1:
        print(json.dumps(summary(verdicts)))
    return 0 if all(passed(each) for each in verdicts) else 1


def passed(verdict: Mapping[str, Any]) -> bool:
    """Whether the run lost at most `LOST_MS_MAX`, deleted nothing, and every session continued."""
    intact = verdict["lost_after_ms"] <= LOST_MS_MAX and not verdict["cleaned_by_restore"]
    return bool(intact and verdict["carried_on"] == verdict["session_leases"])


def summary(verdicts: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Count the runs that passed, and give the median and the worst loss."""
    lost = [each["acknowledged"] - each["restored"] for each in verdicts]
    lost_ms = [each["lost_after_ms"] for each in verdicts]
    return {
        "runs": len(verdicts),
        "held": sum(passed(each) for each in verdicts),
        "lost_after_ms_median": statistics.median(lost_ms),
        "lost_after_ms_max": max(lost_ms),
        "lost_median": statistics.median(lost),
        "lost_max": max(lost),
        "cleaned_by_restore": sum(each["cleaned_by_restore"] for each in verdicts),
    }


def _run_once(options: argparse.Namespace) -> dict[str, Any]:
    folder = Path(tempfile.mkdtemp(prefix="garbagetruck-disaster-"))
    folder.chmod(0o711)  # PostgreSQL may run under another account
    server = EmbeddedPostgres(folder / "postgres", find_binaries(None))
    running: list[subprocess.Popen[str]] = []
    try:
        server.start()
        return asyncio.run(_lose_and_restore(folder, server, options, running))
    finally:
        for process in running:
            process.kill()
            process.wait()
        server.stop()
        shutil.rmtree(folder)


async def _lose_and_restore(
    folder: Path, server: EmbeddedPostgres, options: argparse.Namespace, running: list[subprocess.Popen[str]]
) -> dict[str, Any]:
    cluster = folder / "cluster"
    password = server.password_file.read_text(encoding="utf-8").strip()
    dsn = server.dsn.replace("@", f":{password}@", 1)
    up = ["up", "--storage", "postgres", "--postgres", dsn, "--data-dir", str(cluster)]
    supervisor = _start([*up, "--base-port", str(options.base_port)], running, "up --storage postgres --postgres DSN")
    await _until_line(supervisor, "ready")
    nodes = json.loads((cluster / "cluster.json").read_text(encoding="utf-8"))["nodes"]
    async with Load(",".join(each["api"] for each in nodes), cluster / "files", options.rate) as load:
        working = asyncio.create_task(load.run())
        await asyncio.sleep(options.seconds)
        _say(f"{len(load.acknowledged)} leases acknowledged; now killing every node and deleting its disk")
        lost_s = _lose_everything(supervisor, nodes)
        working.cancel()
        await asyncio.wait({working})
        config, new = Path(nodes[0]["config"]), folder / "new"
        verify = ["snapshot", "verify", "--from", server.dsn, "--config", str(config)]
        checked = (await asyncio.to_thread(_run, [*verify, "-o", "json"]))["snapshots"]
        _say(f"{len(checked)} snapshots were verified")
        restore = [
            "snapshot",
            "restore",
            "--from",
            server.dsn,
            "--config",
            str(config),
            "--data-dir",
            str(new),
            "--yes",
        ]
        report = await asyncio.to_thread(_run, [*restore, "-o", "json"])
        _say(report["may_be_missing"])
        _set_data_dir(config, nodes[0]["data_dir"], str(new))
        began_s = time.monotonic()
        _start(["serve", "--config", str(config)], running, f"serve --config {config.name}")
        found = await _lease_ids(nodes[0]["api"])
        _say(f"the restored node serves {time.monotonic() - began_s:.1f} s after its start, with {len(found)} leases")
        await load.resume_work()
        await asyncio.sleep(WATCH_S)
        verdict = _count_losses(load, found, lost_s) | _count_session_leases(load, await _lease_ids(nodes[0]["api"]))
        _say(f"{verdict['registered_anew']} leases were registered anew by the sessions that hold them")
        return verdict


def _count_losses(load: Load, found: set[str], lost_s: float) -> dict[str, int]:
    """Count the acknowledged leases that are missing, and the files that were deleted."""
    acknowledged = {lease: when for lease, when in load.acknowledged.items() if when <= lost_s}
    missing = [when for lease, when in acknowledged.items() if lease not in found]
    lost_ms = max((lost_s - when for when in missing), default=0.0) * 1_000
    return {
        "acknowledged": len(acknowledged),
        "restored": len(acknowledged) - len(missing),
        "lost_after_ms": round(lost_ms),
        "cleaned_by_restore": sum(not path.exists() for path in load.in_use),
    }


def _count_session_leases(load: Load, found: set[str]) -> dict[str, int]:
    """Count the sessions' leases, those that the restored cluster knows, and those that were registered again."""
    held = [(former, lease) for service in load.services for former, lease in service.held.items()]
    known = [lease for _, lease in held if lease.id in found and not lease.lost.is_set()]
    return {
        "sessions": len(load.services),
        "session_leases": len(held),
        "carried_on": len(known),
        "registered_anew": sum(former != lease.id for former, lease in held),
    }


def _set_data_dir(config: Path, former: str, new: str) -> None:
    """Point the node's configuration at the restored folder."""
    config.write_text(config.read_text(encoding="utf-8").replace(former, new), encoding="utf-8")


def _lose_everything(supervisor: subprocess.Popen[str], nodes: Sequence[dict[str, Any]]) -> float:
    """Kill all nodes and delete their folders. Returns the monotonic time of the first kill."""
    lost_s = time.monotonic()
    for pid in (supervisor.pid, *(each["pid"] for each in nodes)):
        os.kill(pid, signal.SIGKILL)
    supervisor.wait()
    for each in nodes:
        while Path(f"/proc/{each['pid']}/exe").exists():
            time.sleep(0.01)
        shutil.rmtree(each["data_dir"])
    return lost_s


async def _lease_ids(endpoint: str) -> set[str]:
    """Wait until the restored cluster answers, and return the ids of its leases."""
    async with (
        asyncio.timeout(START_TIMEOUT_S),
        garbagetruck.connect(endpoint, namespace="default", token="", tls=False) as truck,
    ):
        while True:
            try:
                return {lease.id async for lease in truck.list_leases()}
            except GarbageTruckError:
                await asyncio.sleep(0.2)


def _start(arguments: Sequence[str], running: list[subprocess.Popen[str]], shown: str) -> subprocess.Popen[str]:
    _say(f"$ garbagetruck {shown}")
    command = [*GARBAGETRUCK, *arguments]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)  # noqa: S603  # our CLI
    running.append(process)
    return process


async def _until_line(process: subprocess.Popen[str], beginning: str) -> None:
    assert process.stdout is not None
    line = await asyncio.wait_for(asyncio.to_thread(process.stdout.readline), START_TIMEOUT_S)
    if not line.startswith(beginning):
        raise SystemExit(f"disaster: the cluster did not start: {line!r}")


def _run(arguments: Sequence[str]) -> dict[str, Any]:
    _say(f"$ garbagetruck {' '.join(arguments)}")
    done = subprocess.run([*GARBAGETRUCK, *arguments], capture_output=True, text=True, check=False)  # noqa: S603  # our CLI
    if done.returncode:
        raise SystemExit(f"disaster: {done.stderr}")
    report: dict[str, Any] = json.loads(done.stdout)
    return report


def _say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


if __name__ == "__main__":
    sys.exit(main())
