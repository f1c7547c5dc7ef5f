"""The final check of a run's leases: every valid lease must be readable, and no unexpected lease may exist."""

import asyncio
import random
from collections import defaultdict

import grpc.aio

from garbagetruck.chaos.checkers.promises import build_lease_model
from garbagetruck.chaos.history import Attempt, Finding, Outcome, Verb
from garbagetruck.chaos.model import Promise
from garbagetruck.chaos.workload.caller import NAMESPACES, REQUEST_LABEL, RecordingCaller, RunContext, namespace_of_key
from garbagetruck.v1 import lease_pb2

CONCURRENT_READS_MAX = 16
TRIES_MAX = 20
PAUSE_S = 0.2
PAGE_SIZE = 1_000
LIST_TIMEOUT_S = 10.0


async def check_final_leases(context: RunContext, seed: int) -> None:
    """Read every lease that should still be valid, list all leases, and record the results in the history."""
    callers = {
        each: RecordingCaller(f"survey{each}", context, random.Random(f"{seed}/survey{each}"), each)
        for each in NAMESPACES
    }
    at_ns = context.now_ns()
    # This runs in a thread, so that the observers on the event loop keep running.
    promises = await asyncio.to_thread(build_lease_model, context.history)
    valid_leases = [each for each in promises.by_lease.values() if each.is_relied_on_at(at_ns)]
    semaphore = asyncio.Semaphore(CONCURRENT_READS_MAX)

    async def read_with_retries(promise: Promise) -> Outcome:
        async with semaphore:
            for _ in range(TRIES_MAX):
                outcome = (await callers[namespace_of_key(promise.key)].read(promise.lease_id)).outcome
                if outcome in {Outcome.OK, Outcome.REFUSED}:
                    return outcome
                await asyncio.sleep(PAUSE_S)
            return Outcome.UNKNOWN

    outcomes = await asyncio.gather(*map(read_with_retries, valid_leases))
    unanswered = outcomes.count(Outcome.UNKNOWN)
    _record_check(
        context,
        f"every acknowledged lease can be read; {unanswered} of {len(valid_leases)} reads got no response",
        not unanswered,
    )
    for caller in callers.values():
        await _check_listed_leases(context, caller)


async def _check_listed_leases(context: RunContext, caller: RecordingCaller) -> None:
    """List the leases, and check that no request created two (I6), and no failed request created one (I11)."""
    by_request: dict[str, list[str]] = defaultdict(list)
    for _ in range(TRIES_MAX):
        try:
            for lease in await _list_all_leases(caller, caller.pick_random_node()):
                by_request[lease.labels[REQUEST_LABEL]].append(lease.id)
            break
        except grpc.aio.AioRpcError:
            by_request.clear()
            await asyncio.sleep(PAUSE_S)
    else:
        _record_check(context, "listing all leases must succeed", holds=False)
    outcomes: dict[str, set[Outcome]] = defaultdict(set)
    for attempt in context.history.records_of(Attempt):
        if attempt.verb is Verb.ACQUIRE:
            outcomes[attempt.request_id].add(attempt.outcome)
    for request_id, lease_ids in by_request.items():
        if len(lease_ids) > 1:
            _record_check(
                context,
                f"I6: request {request_id} must create only one lease, but created {', '.join(lease_ids)}",
                holds=False,
            )
        if not outcomes[request_id] & {Outcome.OK, Outcome.UNKNOWN}:
            _record_check(
                context,
                f"I11: request {request_id} failed and must create no lease, but created {lease_ids[0]}",
                holds=False,
            )


async def _list_all_leases(caller: RecordingCaller, node: str) -> list[lease_pb2.Lease]:
    leases: list[lease_pb2.Lease] = []
    token = ""
    while True:
        request = lease_pb2.ListLeasesRequest(namespace=caller.namespace, page_size=PAGE_SIZE, page_token=token)
        answer = await caller.context.nodes[node].lease.ListLeases(request, timeout=LIST_TIMEOUT_S)
        leases.extend(answer.leases)
        token = answer.next_page_token
        if not token:
            return leases


def _record_check(context: RunContext, what: str, holds: bool) -> None:
    context.history.add(Finding(what=what, holds=holds, at_ns=context.now_ns()))
