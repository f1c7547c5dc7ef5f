"""A lease costs the same on a resource that has thousands of them, and the state is stored as it always was."""

import random
import time
from itertools import islice
from statistics import fmean

import pytest
from msgspec.structs import replace

from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import Bounds
from garbagetruck.cluster.machine.state import lease_ids
from tests.support import integrity
from tests.support.machine_driver import MachineDriver, file

FEW = 1_000
MANY = 10_000
BATCH = 100
TTL_MS = 10_000
SLOWDOWN_MAX = 17
"""Linear work gives 10. Copying all ids for each lease gave 18 for acquires, and 30 to 70 for the others."""


def test_i3_blocks_change_no_order_and_no_digest(seed, monkeypatch):
    rng = random.Random(seed)
    log, held, digests = MachineDriver().begin(), [], {}
    with monkeypatch.context() as patch:
        patch.setattr(lease_ids, "BLOCK_IDS_MAX", 4)
        for share_of_acquires in (0.8, 0.2, 0.8, 0.2):
            for _ in range(60):
                if len(held) < 2 or rng.random() < share_of_acquires:
                    held.append(log.lease(cleanup=file("r")).id)
                else:
                    log.release(held.pop(rng.randrange(len(held))))
                ids = log.resource().leases
                assert (ids, ids[-3:], ids[0]) == (tuple(held), tuple(held[-3:]), held[0])
                digests[len(log.payloads)] = log.machine.digest()
            integrity.check(log.machine)
            log.machine = integrity.restored(log.machine)

    monkeypatch.setattr(lease_ids, "BLOCK_IDS_MAX", MANY)
    with_tuples = Machine()
    for number, payload in enumerate(log.payloads, 1):
        with_tuples.apply(payload)
        assert number not in digests or with_tuples.digest() == digests[number]


def in_batches(log, operations):
    operations = iter(operations)
    outcomes = []
    while batch := list(islice(operations, BATCH)):
        outcomes += log.many(*batch)
    return outcomes


def compare_sizes(measure_steps):
    """Return how many times longer each step takes with `MANY` than with `FEW`.

    The two sizes take turns, and run equally long, so that a busy machine slows both alike.
    """
    rounds = []
    for _ in range(3):
        few = zip(*(measure_steps(FEW) for _ in range(MANY // FEW)), strict=True)
        rounds.append([slow / fmean(fast) for fast, slow in zip(few, measure_steps(MANY), strict=True)])
    return [min(each) for each in zip(*rounds, strict=True)]


def measure(ending, count):
    """Return the processor time for acquiring so many leases on one resource, and for ending them."""
    log = MachineDriver().begin()
    log.bounds(Bounds(leases_per_resource_max=MANY))
    holders = [f"h{number}" for number in range(count)]
    sessions = [log.session(each, TTL_MS).id if "session" in ending else "" for each in holders]
    acquires = [
        log.acquiring("r", holder, 0 if session else TTL_MS, session=session, cleanup=file("r"))
        for holder, session in zip(holders, sessions, strict=True)
    ]
    began_s = time.thread_time()
    ids = [each.lease.id for each in in_batches(log, acquires)]
    acquired_s = time.thread_time()
    if ending == "release":
        in_batches(log, map(log.releasing, sorted(ids, key=hash)))
    elif ending == "session close":
        in_batches(log, map(log.closing, sessions))
    else:
        log.advance(2 * TTL_MS)
    log.settle()
    assert not log.resource().leases
    return acquired_s - began_s, time.thread_time() - acquired_s


@pytest.mark.long
@pytest.mark.parametrize("ending", ["release", "expiry", "session close", "session expiry"])
def test_ten_times_the_leases_take_about_ten_times_as_long(ending):
    assert max(compare_sizes(lambda count: measure(ending, count))) < SLOWDOWN_MAX


def measure_naming_the_generation(count, *, have_expired):
    """Return the processor time for so many acquires that name the generation, as comebacks do."""
    log = MachineDriver().begin()
    log.bounds(Bounds(leases_per_resource_max=MANY))
    generation = log.lease("r", "first", 10 * TTL_MS, cleanup=file("r")).fencing_token
    holders = [f"h{number}" for number in range(count - 1)]
    if have_expired:
        in_batches(log, [log.acquiring("r", each, TTL_MS) for each in holders])
        log.advance(2 * TTL_MS)
        log.settle()
    acquires = [replace(log.acquiring("r", each), generation=generation) for each in reversed(holders)]
    began_s = time.thread_time()
    in_batches(log, acquires)
    took_s = time.thread_time() - began_s
    assert (len(log.resource().leases), len(integrity.state_of(log.machine).absences)) == (count, 0)
    return took_s


@pytest.mark.long
@pytest.mark.parametrize("have_expired", [False, True])
def test_ten_times_the_comebacks_take_about_ten_times_as_long(have_expired):
    (slowdown,) = compare_sizes(lambda count: [measure_naming_the_generation(count, have_expired=have_expired)])
    assert slowdown < SLOWDOWN_MAX
