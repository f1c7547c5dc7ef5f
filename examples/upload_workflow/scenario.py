"""The demo's steps: start the services, kill one of them, kill the leader, and wait until the orphans are deleted.

Progress goes to stderr. `verdict` checks the result afterwards.
"""

import asyncio
import os
import secrets
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path

import garbagetruck
from examples.upload_workflow.index_service import SECRET
from examples.upload_workflow.journal import Did, Journal
from examples.upload_workflow.ledger import Ledger, read_ledger
from examples.upload_workflow.pictures import FILES, GRACE_S, JOURNALS, SESSION_TTL_S
from examples.upload_workflow.processes import Cluster, DemoError, Processes, command_of, until_ended
from examples.upload_workflow.shelves import leftovers, look
from examples.upload_workflow.verdict import unreclaimed
from garbagetruck.client import ClusterStatus, Truck

SCENARIO_S_MAX = 110.0
CRASH_AFTER_SHARE = 0.25
"""The processing service is killed when it has made thumbnails of this share of the pictures."""
THUMBNAILS_BEFORE_FAILOVER = 2
"""The leader is killed when the second processing service has made this many, so that it works before and after."""
FINAL_WATCH_S = GRACE_S + 1.0
"""How long the demo watches for wrong deletions after the last orphan is deleted."""
PROGRESS_S = 3.0
POLL_S = 0.1
FAILOVER_S_MAX = 60.0


class Scenario:
    """One run of the demo, in an existing empty folder."""

    def __init__(self, folder: Path, images: int) -> None:
        self._folder = folder
        self._images = images
        self._processes = Processes(folder)
        self._began_s = 0.0

    async def run(self, on_end: Callable[[], None]) -> None:
        """Run all steps, then call `on_end` while the services still hold their leases.

        Raises `DemoError`. All processes are ended in any case.
        """
        self._began_s = time.monotonic()
        self._prepare_folder()
        try:
            async with (
                asyncio.timeout(SCENARIO_S_MAX),
                self._processes,
            ):
                with Journal(self._folder / JOURNALS / "scenario.jsonl") as journal:
                    await self._start_and_run(journal)
                on_end()
        except TimeoutError as error:
            raise DemoError(f"the demo did not finish within {SCENARIO_S_MAX:.0f} s") from error

    def _prepare_folder(self) -> None:
        for name in ("images", "thumbnails"):
            (self._folder / FILES / name).mkdir(parents=True)
        secret = self._folder / SECRET
        secret.touch(mode=0o600)
        secret.write_text(f"Bearer {secrets.token_urlsafe(24)}\n", encoding="utf-8")

    async def _start_and_run(self, journal: Journal) -> None:
        await self._processes.start_service("index", "index_service")
        await self._until("the index serves", (self._folder / "index.address").exists)
        self._say("index", "keeps a row for each picture in SQLite, and deletes it when the cluster asks")
        await self._processes.start_service("watcher", "watching")
        cluster = await self._processes.start_cluster()
        self._say("cluster", f"{len(cluster.nodes)} nodes serve: {cluster.endpoints}")
        await self._until("the watcher has started", lambda: self._ledger().watching)
        async with garbagetruck.connect(cluster.endpoints, timeout=FAILOVER_S_MAX) as truck:
            await self._run_workflow(truck, cluster, journal)

    async def _run_workflow(self, truck: Truck, cluster: Cluster, journal: Journal) -> None:
        arguments = ("--endpoints", cluster.endpoints, "--images", str(self._images))
        half = (*arguments[:-1], str(self._images // 2))  # this leaves work for processing-2
        await self._processes.start_service("processing-1", "processing_service", *half)
        await self._processes.start_service("upload", "upload_service", *arguments)
        self._say("upload", f"receives {self._images} pictures, leases each with its row, and hands it over")
        self._say("processing-1", "leases the pictures, makes thumbnails, and holds both during editing")
        await self._crash_the_processing_service(journal)
        await self._processes.start_service("processing-2", "processing_service", *arguments)
        self._say("processing-2", "replaces processing-1, without knowing its leases")
        await self._until(
            "processing-2 works",
            lambda: len(self._ledger().created.get("processing-2", [])) >= THUMBNAILS_BEFORE_FAILOVER,
        )
        await self._kill_the_leader(truck, cluster, journal)
        await self._until("all pictures are uploaded", lambda: "upload" in self._ledger().finished)
        await self._until("all pictures are done", lambda: _is_done(self._ledger()))
        self._say("upload", f"is done; {len(look(self._folder))} files and rows are there now")
        await self._wait_for_the_orphans()
        await self._watch_for(FINAL_WATCH_S)
        await self._until("the watcher has caught up", self._is_watcher_current)
        self._say("watcher", f"watched for another {FINAL_WATCH_S:.0f} s")

    async def _crash_the_processing_service(self, journal: Journal) -> None:
        enough = max(2, round(self._images * CRASH_AFTER_SHARE))
        await self._until(
            f"processing-1 has made {enough} thumbnails",
            lambda: len(self._ledger().created.get("processing-1", [])) >= enough,
        )
        (self._folder / "processing.address").unlink()  # another process may soon take its port
        killed_s = time.monotonic()
        await self._processes.kill("processing-1")
        journal.note(Did.KILLED, "processing-1", at_s=killed_s)
        held = len(self._ledger().held_by("processing-1"))
        self._say("processing-1", f"KILLED (SIGKILL). It held {held} files and rows, and releases none")
        self._say(
            "", f"its session ends in at most {SESSION_TTL_S:.0f} s; {GRACE_S:.0f} s later their cleanups are due"
        )

    async def _kill_the_leader(self, truck: Truck, cluster: Cluster, journal: Journal) -> None:
        """Kill the leader with SIGKILL, and measure the time until the next acquire succeeds."""
        before = await _status_with_leader(truck, after_term=0)
        leader = cluster.nodes.get(before.leader_id)
        if leader is None or leader.config not in command_of(leader.pid):
            raise DemoError(f"the leader is {before.leader_id!r}, but its process was not found")
        killed_s = time.monotonic()
        os.kill(leader.pid, signal.SIGKILL)
        await until_ended(leader.pid)
        self._say(leader.id, "the leader, KILLED (kill -9). No lease expires until a new leader is elected")
        lease = await truck.acquire("demo/after-failover", holder="demo", ttl=SCENARIO_S_MAX)
        acquired_s = time.monotonic()
        after = await _status_with_leader(truck, after_term=before.term)
        journal.note(Did.LEADER_KILLED, leader.id, at_s=killed_s)
        journal.note(Did.ACQUIRED_AGAIN, lease.resource, at_s=acquired_s)
        await truck.release(lease, keep_resource=True)
        self._say(
            after.leader_id,
            f"leads now; writes resumed {(acquired_s - killed_s) * 1_000:.0f} ms after the kill",
        )

    async def _wait_for_the_orphans(self) -> None:
        reported_s = 0.0
        while orphans := [*unreclaimed(self._folder), *leftovers(self._folder)]:
            self._processes.check()
            if time.monotonic() - reported_s > PROGRESS_S:
                reported_s = time.monotonic()
                self._say("watcher", f"{len(orphans)} orphans are still there")
            await asyncio.sleep(POLL_S)
        self._say("watcher", "all orphans are gone")

    async def _until(self, what: str, condition: Callable[[], bool]) -> None:
        """Wait for the condition. Raises `DemoError` if a process exits meanwhile."""
        try:
            while not condition():
                self._processes.check()
                await asyncio.sleep(POLL_S)
        except asyncio.CancelledError:
            self._say("", f"(ended while waiting until {what})")
            raise

    async def _watch_for(self, seconds: float) -> None:
        over_s = time.monotonic() + seconds
        await self._until("the final watch is over", lambda: time.monotonic() > over_s)

    def _is_watcher_current(self) -> bool:
        ledger = self._ledger()
        return ledger.made <= look(self._folder) | ledger.gone.keys()

    def _ledger(self) -> Ledger:
        return read_ledger(self._folder)

    def _say(self, process: str, message: str) -> None:
        print(f"{time.monotonic() - self._began_s:6.1f} s  {process:12}  {message}", file=sys.stderr, flush=True)


async def _status_with_leader(truck: Truck, *, after_term: int) -> ClusterStatus:
    """Poll the status, because the answering node may lag, or an election may be running."""
    while True:
        status = await truck.status()
        if status.leader_id and status.term > after_term:
            return status
        await asyncio.sleep(POLL_S)


def _is_done(ledger: Ledger) -> bool:
    """Whether the second processing service has finished all its pictures."""
    taken = {thing for thing, stays in ledger.stays.items() if any(stay.service == "processing-2" for stay in stays)}
    images = {thing for thing in taken if thing.startswith("images/")}
    return images <= ledger.finished.get("processing-2", set())
