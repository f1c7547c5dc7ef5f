"""The rules by which erasures are judged (I20), and runs in which they meet programs and faults."""

import re

import pytest

from garbagetruck.chaos.mutants import erasures
from garbagetruck.chaos.mutants.mutant import Mutant
from garbagetruck.chaos.simulator.oracle import Oracle
from garbagetruck.chaos.simulator.programs.erasure_oracle import ErasureOracle
from garbagetruck.chaos.simulator.programs.oracle import ApplicationOracle, Block, Intent, Ticket
from garbagetruck.chaos.simulator.simulation import simulate
from garbagetruck.chaos.simulator.store import ObjectStore
from garbagetruck.chaos.simulator.world import World
from garbagetruck.cluster.machine.records import Event, EventType

PHOTO = "album/photo"
HOUR_MS = 3_600_000
MUTANTS = [each for each in vars(erasures).values() if isinstance(each, Mutant)]


class Rig:
    """A photo in the store, and the three oracles. Each event takes a nanosecond, and its index is its time."""

    def __init__(self):
        self.now_ns = 1
        self.violations = []
        self.store = ObjectStore(World(1), self._check_removal)
        self.store.write(PHOTO, 5)
        self.leases = Oracle(lambda: self.now_ns, self.violations.append)
        self.application = ApplicationOracle(self.store.objects, self.violations.append, lambda: self.now_ns)
        self.oracle = ErasureOracle(self.application, self.leases, self.store)

    def event(self, kind):
        self.now_ns += 1
        return Event(self.now_ns, 0, kind, resource=PHOTO)

    def mark(self):
        self.oracle.on_marked(self.event(EventType.ERASURE_REQUESTED), [PHOTO])

    def cancel(self):
        self.oracle.on_cancelled(self.event(EventType.ERASURE_CANCELLED), had_begun=False)

    def delete(self, *, is_final=True):
        self.now_ns += 1
        self.store.delete_with_versions(PHOTO, 9, self.now_ns, is_final=is_final)

    def finish(self):
        self.oracle.on_event(self.event(EventType.CLEANUP_DONE))

    def add_lease(self, ttl_ms, *, is_timer=True):
        self.leases.record_acquire(request_id="r", lease_id="l", key=PHOTO, token=5, sent_ns=1, remaining_ms=ttl_ms)
        self.leases.timers.update(["l"] * is_timer)

    def _check_removal(self, key, object_token, token, asked_ns):
        self.leases.check_removal(key, object_token, token, asked_ns)
        self.application.check_removal(key, token)


@pytest.fixture
def rig():
    return Rig()


PROTECTIONS = {
    "ticket": (lambda rig: rig.application.tickets.append(Ticket(PHOTO, 100, answered_ns=0)), False),
    "keep": (lambda rig: rig.application.confirmations.append(Intent(PHOTO, [PHOTO], 0, 0)), False),
    "long timer": (lambda rig: rig.add_lease(HOUR_MS + 1), False),
    "short timer": (lambda rig: rig.add_lease(HOUR_MS), True),
    "renewed lease": (lambda rig: rig.add_lease(2 * HOUR_MS, is_timer=False), True),
    "block": (lambda rig: rig.application.blocks.append(Block("p1", [PHOTO], lambda: False)), True),
    "hold": (lambda rig: rig.leases.forbid_cleanup(PHOTO, "a hold held it"), True),
}
"""How to protect the photo, and whether an erasure must wait for that."""


@pytest.mark.parametrize("is_cancelled", [False, True])
@pytest.mark.parametrize("protection", PROTECTIONS)
def test_i1_a_standing_erasure_excuses_only_keeps_tickets_and_long_timers(rig, protection, is_cancelled):
    protect, delays_erasure = PROTECTIONS[protection]
    protect(rig)
    rig.mark()
    if is_cancelled:
        rig.cancel()
    rig.delete()
    assert len(rig.violations) == (delays_erasure or is_cancelled)


@pytest.mark.parametrize(
    ("asked_ns", "is_cancelled", "is_wrong"), [(1, False, False), (3, False, True), (3, True, False)]
)
def test_i20_nothing_is_granted_while_an_erasure_stands(rig, asked_ns, is_cancelled, is_wrong):
    rig.mark()
    if is_cancelled:
        rig.cancel()
    rig.oracle.check_grant("a ticket", [PHOTO], asked_ns)
    assert len(rig.violations) == is_wrong


@pytest.mark.parametrize("is_final", [False, True])
def test_i20_an_erased_thing_has_no_old_version(rig, is_final):
    rig.delete(is_final=False)
    rig.mark()
    rig.delete(is_final=is_final)
    rig.finish()
    assert len(rig.violations) == (not is_final)
    assert rig.oracle.list_unfinished() == []


def test_i20_an_erasure_does_not_end_as_forgotten(rig):
    rig.mark()
    rig.oracle.on_event(rig.event(EventType.RESOURCE_FORGOTTEN))
    assert rig.violations == [f"I20: the erasure of {PHOTO} was ended by resource_forgotten"]


def test_i20_a_timely_cancellation_has_deleted_nothing(rig):
    rig.mark()
    rig.delete()
    rig.cancel()
    assert len(rig.violations) == 1


@pytest.mark.parametrize(("backup_index", "unfinished"), [(1, []), (2, [PHOTO]), (3, [])])
def test_i20_a_restore_brings_back_the_erasures_of_its_backup(rig, backup_index, unfinished):
    rig.mark()
    rig.cancel()
    rig.oracle.on_cluster_restored(backup_index)
    assert rig.oracle.list_unfinished() == unfinished


@pytest.mark.parametrize("faults", [("slow",), pytest.param((), marks=pytest.mark.long)], ids=["slow", "all"])
def test_i20_holds_while_things_are_erased_and_spared(faults):
    """Runs seeds until one has both erased a thing and cancelled an erasure."""
    for seed in range(1, 21):
        result = simulate(seed, ("erasures", *faults))
        assert result.violations == (), seed
        if re.search(r" erased=[1-9]\d* spared=[1-9]", result.summary):
            return
    pytest.fail("no seed has met both cases")
