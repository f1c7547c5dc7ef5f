"""Scenarios in which workers are killed, frozen and cut off at each step of a cleanup attempt.

Each of these three faults has a separate site: a folder with its own holders and its own workers. In each round,
the fault hits the worker during the cleanup of one file, and a replacement worker starts. The file's name is leased
again as soon as the cluster allows it, and then the first worker comes back.
"""

import asyncio
import itertools
import signal
from collections.abc import AsyncIterator, Awaitable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, nullcontext
from dataclasses import dataclass
from functools import partial

from garbagetruck.base.hosts import host_id
from garbagetruck.base.units import NS_PER_MS
from garbagetruck.chaos.checkers.objects import find_kept_keys
from garbagetruck.chaos.faults.processes import Kill
from garbagetruck.chaos.faults.workers import HitWorkers, Victim
from garbagetruck.chaos.history import Attempt, Cleaned, Outcome
from garbagetruck.chaos.observing import record_cleanups
from garbagetruck.chaos.processes import operating
from garbagetruck.chaos.processes.settings import CALM
from garbagetruck.chaos.processes.workers import FUNCTION, ON_HOST, WorkerProcess
from garbagetruck.chaos.scenarios.scenario import scenario
from garbagetruck.chaos.stage import Stage, set_up_namespace
from garbagetruck.chaos.worker_steps import BEFORE_BEGIN, Mishap, Step
from garbagetruck.chaos.workload.caller import RecordingCaller
from garbagetruck.chaos.workload.clients import LONG_TTL_MS, Client
from garbagetruck.chaos.workload.holders import run_clients
from garbagetruck.chaos.workload.object_folder import ObjectFolder
from garbagetruck.v1 import cleanup_spec_pb2

ATTEMPT_S = 4
EMBARGO_S = 20
"""The embargo of the handlers in `FUNCTIONS`. No worker is frozen for longer than this."""
WAIT_TIMEOUT_S = 60.0
LOAD_S = 1.0
RETRY_S = 0.2
HOLDERS = 2
"""The number of clients that lease and write files in each worker's folder."""
ONE_ATTEMPT = "one-attempt"
"""A namespace in which a cleanup becomes a dead letter after a single failed attempt."""
SCRATCH = "scratch"
TOMBSTONE = ".garbagetruck-" + "[0-9a-f]" * 32
"""A glob for the temporary names to which the file handler renames a file before it deletes the file."""
_WORKER = {"kind": "worker", "attempt_timeout": f"{ATTEMPT_S}s", "embargo": f"{EMBARGO_S}s"}
FUNCTIONS = {**CALM, "handlers": {mishap.value: _WORKER for mishap in Mishap}}
HOSTS = {**CALM, "handlers": {SCRATCH: {"kind": "worker", "attempt_timeout": f"{ATTEMPT_S}s", "per_host": True}}}


@scenario("worker-functions", covers=(31,), times=2, settings=FUNCTIONS, heavy=True)
async def worker_functions(stage: Stage) -> None:
    """Workers that cannot fence are killed, frozen and cut off at each step. Every other pass also kills the leader."""
    await run_worker_fault_rounds(stage, FUNCTION, tuple(Step))


@scenario("worker-hosts", covers=(31,), times=2, settings=HOSTS, heavy=True)
async def worker_hosts(stage: Stage) -> None:
    """Like worker-functions, but with `worker --root` on three hosts, where names are leased again without embargo."""
    await run_worker_fault_rounds(stage, ON_HOST, tuple(Step))


class Site:
    """A folder and the worker that cleans it, used to test one kind of fault.

    The keys of all resources in the folder start with that fault's name.
    """

    worker: WorkerProcess

    def __init__(self, stage: Stage, program: str, mishap: Mishap, stack: AsyncExitStack) -> None:
        self._cluster = stage.cluster
        self._program = program
        self._stack = stack
        self.mishap = mishap
        self.root = stage.cluster.folder / "workers" / mishap
        self.objects = ObjectFolder(self.root, self.root.parent, stage.context.history, stage.context.now_ns)
        self._handler = SCRATCH if program == ON_HOST else mishap.value
        self._numbers = itertools.count(1)

    def cleanup_of(self, key: str) -> cleanup_spec_pb2.CleanupSpec:
        host = {"host": host_id(self.root)} if self._program == ON_HOST else {}
        return cleanup_spec_pb2.CleanupSpec(handler=self._handler, parameters={"path": key, **host})

    async def start_worker(self) -> None:
        self.root.mkdir(parents=True, exist_ok=True)
        self.worker = WorkerProcess(self._cluster, self.root.with_name(f"{self.mishap}-{next(self._numbers)}"))
        self._stack.push_async_callback(self.worker.close)
        await self.worker.start(self._program, self._handler, self.root)


@dataclass(slots=True)
class Probe:
    """A test file. A fault hits the worker while the worker is cleaning up this file."""

    site: Site
    key: str
    caller: RecordingCaller
    lease_id: str = ""
    was_asked_for_again: bool = False
    """True once the file's first cleanup has finished, and an acquire of the same name was granted or refused."""

    async def write(self) -> None:
        """Lease the file's name as soon as the cluster allows it, and write the file."""
        while not (answer := await self._acquire()).ok:
            self.was_asked_for_again = bool(self.lease_id)
            await asyncio.sleep(RETRY_S)
        until_ns = answer.sent_ns + answer.remaining_ms * NS_PER_MS
        self.site.objects.put(
            self.key, client=self.caller.name, lease_id=answer.lease_id, token=answer.token, until_ns=until_ns
        )
        self.was_asked_for_again = bool(self.lease_id)
        self.lease_id = answer.lease_id

    async def rewrite_file_after_cleanup(self) -> None:
        """Wait until the file has been cleaned, and then lease and write it again."""
        while not self.is_cleaned:  # noqa: ASYNC110  # The history has no event to wait for.
            await asyncio.sleep(RETRY_S)
        await self.write()

    async def release(self) -> None:
        while (await self.caller.release(self.lease_id)).outcome not in {Outcome.OK, Outcome.REFUSED}:  # noqa: ASYNC110
            await asyncio.sleep(RETRY_S)

    @property
    def is_cleaned(self) -> bool:
        return any(each.key == self.key for each in self.caller.context.history.records_of(Cleaned))

    async def _acquire(self) -> Attempt:
        request_id = self.caller.fresh_request_id()
        cleanup = self.site.cleanup_of(self.key)
        while True:
            answer = await self.caller.acquire(self.key, request_id, ttl_ms=LONG_TTL_MS, cleanup=cleanup)
            if answer.outcome in {Outcome.OK, Outcome.REFUSED}:
                return answer
            await asyncio.sleep(RETRY_S)


async def run_worker_fault_rounds(stage: Stage, program: str, steps: Sequence[Step]) -> None:
    """For each cleanup step, hit the workers with faults at that step. Repeat all this `plan.times` times.

    Then check that the name of every test file could be leased again.
    """
    await set_up_namespace(stage.cluster, ONE_ATTEMPT, attempts_max=1)
    probes: list[Probe] = []
    overtaken = 0
    async with _run_worker_folders(stage, program) as sites, asyncio.TaskGroup() as group:
        writing = []
        for number, step in itertools.product(range(1, stage.plan.times + 1), steps):
            kills_leader = number % 2 == 0
            # Losing a worker before its Begin request must not use up a cleanup attempt. To check that, the steps
            # before Begin run in a namespace that allows only one attempt. But if the leader dies too, its claim does
            # count as an attempt. In such a round, only the two steps before the claim can use that namespace.
            free_steps = BEFORE_BEGIN[:2] if kills_leader else BEFORE_BEGIN
            namespace = ONE_ATTEMPT if step in free_steps else ""
            caller = RecordingCaller(f"{step}-{number}", stage.context, stage.random, namespace)
            own = [Probe(site, f"{site.mishap}-{caller.name}", caller) for site in sites]
            await _gather_with_timeout(stage, "files can be leased", *(each.write() for each in own))
            writing += [group.create_task(each.rewrite_file_after_cleanup()) for each in own]
            overtaken += await _run_worker_fault_round(stage, step, own, kills_leader=kills_leader)
            probes += own
        await _gather_with_timeout(stage, "every name can be leased again", *writing)
        await _gather_with_timeout(stage, "the leases can be released", *(each.release() for each in probes))
    stage.add_measurements_to_report(workers_hit=len(probes), workers_overtaken=overtaken)
    if not overtaken:
        stage.mark_undecided("the fault (during which no replacement worker finished a cleanup)")


async def _run_worker_fault_round(stage: Stage, step: Step, probes: Sequence[Probe], *, kills_leader: bool) -> int:
    """Inject a fault into each worker at `step`, start replacement workers, and wait until the test files are cleaned.

    Return the number of test files (`probes`) for which two things happened while the fault lasted: the file was
    cleaned, and a new lease on its name was requested.
    """
    await stage.run_workload(LOAD_S)
    victims = [Victim(each.site.worker, each.site.mishap, each.key, each.release) for each in probes]
    leader = await stage.leader()
    async with stage.with_fault(HitWorkers(step, victims, freeze_s_max=EMBARGO_S)):
        async with stage.with_fault(Kill([leader])) if kills_leader else nullcontext():
            await asyncio.gather(*(each.site.start_worker() for each in probes))
        await stage.poll_until(EMBARGO_S, lambda: all(each.was_asked_for_again for each in probes))
        overtaken = sum(each.was_asked_for_again for each in probes)
    is_cleaned = await stage.poll_until(WAIT_TIMEOUT_S, lambda: all(each.is_cleaned for each in probes))
    if probes[0].caller.namespace == ONE_ATTEMPT:
        dead = await operating.list_dead_letter_events(stage.cluster, ONE_ATTEMPT)
        own = [f"{each.resource}: {each.detail}" for each in dead if each.resource in {probe.key for probe in probes}]
        stage.check(f"a worker that vanishes at the step {step} uses up no attempt; used: {own}", holds=not own)
    if not is_cleaned:
        stage.fail(f"I4: {', '.join(each.key for each in probes)} must be cleaned within {WAIT_TIMEOUT_S:g} s")
    await stage.run_workload(LOAD_S)
    await asyncio.gather(*(_stop_worker(stage, each.worker) for each in victims if each.mishap is not Mishap.KILLED))
    return overtaken


async def _stop_worker(stage: Stage, worker: WorkerProcess) -> None:
    """Stop a worker gracefully, so that only its replacement gets the task of the next round."""
    if worker.exit_code is not None:
        stage.fail(f"the worker {worker.name} is still running after its fault: {worker.log_tail}")
    worker.signal(signal.SIGTERM)
    if not await stage.poll_until(WAIT_TIMEOUT_S, lambda: worker.exit_code is not None):
        stage.fail(f"the worker {worker.name} must exit within {WAIT_TIMEOUT_S:g} s of SIGTERM: {worker.log_tail}")


@asynccontextmanager
async def _run_worker_folders(stage: Stage, program: str) -> AsyncIterator[list[Site]]:
    """During the `with` block, run one folder with its own worker, holders and observers for each kind of fault.

    Afterwards, wait for the last cleanups.
    """
    context = stage.context
    async with AsyncExitStack() as stack, asyncio.TaskGroup() as group:
        sites = [Site(stage, program, mishap, stack) for mishap in Mishap]
        await asyncio.gather(*(site.start_worker() for site in sites))
        observers = [record_cleanups(stage.cluster, context.history, context.now_ns)]
        tasks = [
            group.create_task(each) for each in (*observers, *(site.objects.scan_periodically() for site in sites))
        ]
        make = partial(Client, seed=stage.plan.seed, context=context)
        holders = [
            make(f"{site.mishap}{n}", object_folder=site.objects, prefix=f"{site.mishap}-", cleanup_of=site.cleanup_of)
            for site, n in itertools.product(sites, range(HOLDERS))
        ]
        async with run_clients(holders):
            yield sites
        await asyncio.gather(*(each.release_long_leases() for each in holders))
        kept = find_kept_keys(context.history)
        await stage.poll_until(WAIT_TIMEOUT_S, lambda: all(kept.issuperset(site.objects.keys) for site in sites))
        await stage.poll_until(WAIT_TIMEOUT_S, lambda: not _find_half_deleted_files(sites))
        stage.check(
            f"I4: no deletion is left half done: {_find_half_deleted_files(sites)}",
            holds=not _find_half_deleted_files(sites),
        )
        for task in tasks:
            task.cancel()
        for site in sites:
            site.objects.close()


def _find_half_deleted_files(sites: Sequence[Site]) -> list[str]:
    return [each.name for site in sites for each in site.root.glob(TOMBSTONE)]


async def _gather_with_timeout(stage: Stage, what: str, *work: Awaitable[None]) -> None:
    """Run the awaitables concurrently. After `WAIT_TIMEOUT_S`, fail the run with `what` as the failed check."""
    async with stage.time_limit(what, WAIT_TIMEOUT_S):
        await asyncio.gather(*work)
