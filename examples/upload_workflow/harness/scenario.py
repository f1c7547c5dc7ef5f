"""The demo's steps: start everything, kill a service, kill the leader, and wait until the orphans are deleted."""

import asyncio
import sys
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import aiohttp
import msgspec

import garbagetruck
from examples.upload_workflow.harness.customers import Customers
from examples.upload_workflow.harness.observations import Observations, look, tombstones, watch
from examples.upload_workflow.harness.processes import DemoError, Processes, free_base_port, is_listening
from examples.upload_workflow.harness.verdict import Verdict, judge
from examples.upload_workflow.pictures import GRACE_S, TTL_S
from garbagetruck.client import ClusterStatus, Truck

SCENARIO_S_MAX = 110.0
FINAL_WATCH_S = GRACE_S + 1.0
"""How long the demo watches for wrong deletions after the last orphan is deleted."""
POLL_S = 0.1
OBSERVATIONS = "observations.json"


class Scenario:
    """One run of the demo, in an existing empty folder. Progress goes to stderr."""

    _processes: Processes

    def __init__(self, folder: Path, images: int) -> None:
        self._folder = folder
        self._images = images
        self._seen = Observations()
        self._began_s = 0.0

    async def run(self) -> Verdict:
        """Raises `DemoError`. All processes are ended in any case."""
        self._began_s = time.monotonic()
        self._processes = Processes(self._folder, free_base_port())
        with closing(self._processes):
            try:
                async with asyncio.timeout(SCENARIO_S_MAX), aiohttp.ClientSession(raise_for_status=True) as http:
                    await self._run_workflow(http, await self._start())
            except TimeoutError as error:
                raise DemoError(f"the demo did not finish within {SCENARIO_S_MAX:.0f} s") from error
            except ExceptionGroup as group:
                raise DemoError(_first_message(group)) from group
            (self._folder / OBSERVATIONS).write_bytes(msgspec.json.encode(self._seen))
            return judge(self._seen, self._folder)  # while the services still hold their leases

    async def _start(self) -> str:
        self._processes.start_cluster()
        await self._start_service("index", "index", "")
        self._say("index", "keeps a row for each picture in SQLite, and deletes it when the cluster asks")
        await self._until("the cluster is ready", self._processes.is_cluster_ready)
        endpoints = ",".join(node["api"] for node in self._processes.nodes())
        self._say("cluster", f"3 nodes serve: {endpoints}")
        self._processes.start_service("upload", "upload", endpoints)
        await self._start_service("processing", "processing-1", endpoints)
        await self._until("upload listens", lambda: is_listening(self._processes.ports["upload"]))
        self._say("upload", f"receives {self._images} pictures, leases each with its row, and gives out a ticket")
        self._say("processing-1", "uses the pictures, makes thumbnails, and holds both during editing")
        return endpoints

    async def _start_service(self, service: str, name: str, endpoints: str) -> None:
        self._processes.start_service(service, name, endpoints)
        await self._until(f"{name} listens", lambda: is_listening(self._processes.ports[service]))

    async def _run_workflow(self, http: aiohttp.ClientSession, endpoints: str) -> None:
        customers, half = Customers(http, self._processes.urls, self._seen), self._images // 2
        async with asyncio.TaskGroup() as tasks:
            watcher = tasks.create_task(watch(self._folder, self._seen))
            first = tasks.create_task(customers.arrive(range(half)))
            await self._until("processing-1 holds pictures", lambda: customers.left_open >= max(2, self._images // 10))
            await self._kill_processing(http)
            await self._start_service("processing", "processing-2", endpoints)
            self._say("processing-2", "replaces processing-1, without knowing its leases")
            second = tasks.create_task(customers.arrive(range(half, self._images)))
            await self._until("processing-2 works", lambda: self._held_by("processing-2") > 0)
            await self._kill_leader(endpoints)
            await self._until("all customers have finished", lambda: first.done() and second.done())
            self._say("upload", f"is done; {len(look(self._folder))} files and rows are there now")
            await self._until("all orphans are gone", self._are_orphans_gone)
            self._say("harness", "all orphans are gone")
            await asyncio.sleep(FINAL_WATCH_S)
            self._processes.check()
            self._say("harness", f"watched for another {FINAL_WATCH_S:.0f} s")
            watcher.cancel()

    async def _kill_processing(self, http: aiohttp.ClientSession) -> None:
        asked_s = time.monotonic()
        async with http.get(f"{self._processes.urls['processing']}/health") as answer:
            self._seen.killed["processing-1"] = asked_s + (await answer.json())["leases_remaining_s"]
            self._processes.kill("processing-1")
        held = self._held_by("processing-1")
        self._say("processing-1", f"KILLED (SIGKILL). It held {held} files and rows, and releases none")
        self._say("", f"its session ends within {TTL_S:.0f} s; {GRACE_S:.0f} s later their cleanups are due")

    async def _kill_leader(self, endpoints: str) -> None:
        """Kill the leader with SIGKILL, and measure the time until the next acquire succeeds."""
        async with garbagetruck.connect(
            endpoints, namespace="default", token="", tls=False, timeout=SCENARIO_S_MAX
        ) as truck:
            before = await _status_with_leader(truck, after_term=0)
            killed_s = time.monotonic()
            if not self._processes.kill_nodes(before.leader_id):
                raise DemoError(f"the leader is {before.leader_id!r}, but its process was not found")
            self._say(before.leader_id, "the leader, KILLED (kill -9). No lease expires until a new leader is elected")
            lease = await truck.acquire("demo/after-failover", holder="demo", ttl=SCENARIO_S_MAX)
            failover_ms = round((time.monotonic() - killed_s) * 1_000)
            after = await _status_with_leader(truck, after_term=before.term)
            await truck.release(lease)
        self._seen.failover_ms = failover_ms
        self._say(after.leader_id, f"leads now; writes resumed {failover_ms} ms after the kill")

    def _held_by(self, name: str) -> int:
        held = (each for each in self._seen.pictures if not each.publishing and not each.discarded_s)
        return sum(len(each.things) for each in held if each.holder == name)

    def _are_orphans_gone(self) -> bool:
        verdict = judge(self._seen, self._folder)
        return verdict.reclaimed == verdict.orphans and not tombstones(self._folder)

    async def _until(self, what: str, condition: Callable[[], bool]) -> None:
        """Wait for the condition. Raises `DemoError` if a process exits meanwhile."""
        try:
            while not condition():
                self._processes.check()
                await asyncio.sleep(POLL_S)
        except asyncio.CancelledError:
            self._say("", f"(ended while waiting until {what})")
            raise

    def _say(self, process: str, message: str) -> None:
        print(f"{time.monotonic() - self._began_s:6.1f} s  {process:12}  {message}", file=sys.stderr, flush=True)


def _first_message(error: Exception) -> str:
    return _first_message(error.exceptions[0]) if isinstance(error, ExceptionGroup) else str(error) or repr(error)


async def _status_with_leader(truck: Truck, *, after_term: int) -> ClusterStatus:
    """Poll the status, because the answering node may lag, or an election may be running."""
    while True:
        status = await truck.status()
        if status.leader_id and status.term > after_term:
            return status
        await asyncio.sleep(POLL_S)
