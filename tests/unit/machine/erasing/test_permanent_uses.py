"""I20: an erasure waits for the readers of a kept or untracked file, whose leases delay nothing else."""

import pytest
from msgspec.structs import replace

from garbagetruck.base.units import HOUR_MS
from garbagetruck.cluster.machine.records import ResourceState
from garbagetruck.cluster.machine.records.outcomes import CleanupClaimed, ErasureChanged, LeaseGranted, Reason
from tests.support import integrity
from tests.support.machine_driver import MachineDriver, accepted, file, refused

PHOTO = file("album/photo")


@pytest.fixture
def log():
    driver = MachineDriver().begin()
    yield driver
    integrity.check(driver.machine)


def reading(log, path="album/photo"):
    return replace(log.acquiring(f"reading/{path}", ttl_ms=HOUR_MS, cleanup=None), reads=file(path).target)


def read(log, path="album/photo"):
    return accepted(log.one(reading(log, path)), LeaseGranted).lease


@pytest.mark.parametrize("path", ["album", "album/photo", "album/photo/part"])
def test_erasure_waits_for_the_last_reader_and_takes_no_new_one(log, path):
    first, second = read(log, path), read(log, path)
    log.erase("r", PHOTO)
    refused(log.one(reading(log, path)), Reason.RESOURCE_BEING_CLEANED)
    log.release(first.id)
    log.advance(60_000)
    refused(log.one(log.claiming()), Reason.CLEANUP_NOT_DUE)
    log.release(second.id)
    log.advance(0)
    accepted(log.one(log.claiming()), CleanupClaimed)


def test_erasure_goes_on_when_the_reader_has_expired(log):
    read(log)
    log.erase("r", PHOTO)
    log.advance(2 * HOUR_MS)
    log.settle()
    assert log.resource().state is ResourceState.DUE


def test_erasure_names_its_reader_and_predicts_no_time(log):
    read(log)
    log.erase("r", PHOTO)
    story = log.machine.build_story(log.namespace, "r", log.at_ms)
    end = log.machine.expected_end(log.resource())
    assert [each.kind for each in story.obstacles] == ["lease"]
    assert (end.kind, end.until_ms) == ("lease", 0)
    assert log.machine.first_lasting_obstacle(log.resource(), log.at_ms + HOUR_MS).kind == "lease"


def test_neighbour_delays_nothing(log):
    read(log, "album/photo2")
    log.erase("r", PHOTO)
    accepted(log.one(log.claiming()), CleanupClaimed)


def test_cancelled_erasure_leaves_the_file_as_it_was(log):
    log.release(log.lease(cleanup=PHOTO).id, keep=True)
    lease = read(log)
    log.erase("r", PHOTO)
    accepted(log.one(log.cancelling()), ErasureChanged)
    log.release(lease.id)
    assert log.machine.is_kept(PHOTO.target)
    assert log.machine.resource(log.namespace, "r") is None
    assert log.machine.resource(log.namespace, lease.resource) is None
