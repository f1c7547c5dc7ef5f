"""Limits can be set, namespaces removed, and neither lists nor memory grow with what does not concern them."""

import random

import pytest

from garbagetruck.cluster.machine import eviction
from garbagetruck.cluster.machine.reads import pages
from garbagetruck.cluster.machine.reads.lease_lists import LeaseFilter
from garbagetruck.cluster.machine.reads.resource_lists import ResourceFilter
from garbagetruck.cluster.machine.records import BrakeSettings, ResourceState
from garbagetruck.cluster.machine.records.operations import DeleteNamespace, SetLimits
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, Reason
from garbagetruck.cluster.machine.state.indexes import sorted_sets
from tests.support import integrity
from tests.support.machine_driver import MachineDriver, accepted, file, refused


@pytest.fixture
def log():
    log = MachineDriver().begin()
    yield log
    integrity.check(log.machine)


def test_limit_change_spares_leases_and_other_limits(log):
    log.many(log.acquiring(), log.acquiring())
    log.one(SetLimits(log.at_ms, "", "ann", leases_per_resource_max=1, namespaces_max=1))
    assert "namespace limits" in refused(log.one(log.acquiring()), Reason.QUOTA_EXCEEDED).message
    log.one(SetLimits(log.at_ms, "", "ann", leases_per_resource_max=3))
    log.lease()
    assert len(log.resource().leases) == 3
    refused(log.one(log.setting("team")), Reason.QUOTA_EXCEEDED)


def test_only_empty_namespace_can_be_deleted(log):
    def delete(request_id="q"):
        return log.one(DeleteNamespace(log.at_ms, log.namespace, request_id, "ann"))

    refused(delete(), Reason.INVALID_ARGUMENT)
    log.namespace = "team"
    log.settings(brake=BrakeSettings(holders_min=1))
    session = log.session()
    refused(delete(), Reason.NAMESPACE_NOT_EMPTY)
    log.lease(session=session.id, cleanup=file("r"))
    log.outlast(10_000)
    refused(delete(), Reason.NAMESPACE_NOT_EMPTY)
    log.one(log.forgetting())
    assert log.machine.summary().braked == ("team",)

    assert accepted(delete(), Acknowledged) == delete()
    refused(delete("again"), Reason.NAMESPACE_NOT_FOUND)
    assert integrity.restored(log.machine).digest() == log.machine.digest()


def test_large_history_is_evicted_deterministically(log, monkeypatch):
    monkeypatch.setattr(eviction, "HISTORY_BYTES_MAX", dict.fromkeys(eviction.HISTORY_BYTES_MAX, 55_000))
    full = tuple((f"{number:064}", "x" * 256) for number in range(32))
    names, leases = "abcdefgh", []
    for name in names:
        leases.append(log.lease(name, labels=full, cleanup=file(name)).id)
        log.release(leases[-1])
        log.one(log.reporting(log.claim(name).token, name=name))
    other = integrity.restored(log.machine)
    log.advance(1)
    other.apply(log.payloads[-1])
    assert other.digest() == log.machine.digest()
    assert log.machine.holders_by_id("default", leases) == [None] * 5 + ["h"] * 3
    assert [name for name in names if log.machine.resource("default", name)] == ["f", "g", "h"]
    assert len(log.machine.deletions(bool, 0, 99).items) == 3


@pytest.mark.parametrize("load", [lambda machine: machine, integrity.restored])
def test_filtered_list_scans_only_matching_rows(log, monkeypatch, load):
    monkeypatch.setattr(pages, "SCANNED_ROWS_MAX", 5)
    log.settings("small")
    for few in ("z", "b", "", "c", "a"):
        log.namespace = "default"
        log.many(*(each for _ in range(10) for each in (log.acquiring(log.draw("other")), log.opening())))
        log.lease(f"few/{few}")
        log.release(log.lease(f"due{few}", cleanup=file(f"due{few}")).id)
        log.namespace = "small"
        log.many(log.acquiring(f"r{few}"), log.opening())
    machine = load(log.machine)
    for listing in (
        lambda *page: machine.leases(LeaseFilter("small"), *page, 0),
        lambda *page: machine.sessions("small", "", *page, 0),
        lambda *page: machine.resources(ResourceFilter("small"), *page),
        lambda *page: machine.resources(ResourceFilter("default", [ResourceState.DUE]), *page),
        lambda *page: machine.resources(ResourceFilter("default", prefix="few/"), *page),
        lambda *page: machine.cleanups(None, None, *page),
    ):
        whole, first = listing(0, 99), listing(0, 2)
        assert (len(whole.items), whole.next_after) == (5, 0)
        assert first.items + listing(first.next_after, 99).items == whole.items


def test_holders_are_filtered_before_paging(log):
    for holder in "dcbbba":
        log.lease(holder=holder)
        log.advance(1_000)
    assert log.machine.list_holders("default", "", 1, log.at_ms, matches="a".__ne__) == (
        (("b", 3, 2_000, 6_000, False),),
        "b",
    )
    assert log.machine.list_holders("default", "c", 1, log.at_ms) == ((("d", 1, 6_000, 4_000, False),), "")
    assert log.machine.list_holders("default", "", 1, log.at_ms, "nobody") == ((), "")


def test_events_are_listed_newest_first_while_more_arrive(log):
    log.lease()
    every, first = log.events(), log.machine.events_before(0, 2)
    log.lease()
    assert [*first.items, *log.machine.events_before(first.next_after, 99).items] == every[::-1]


@pytest.mark.parametrize("kind", [int, str])
def test_sorted_sets_agree_with_a_plain_set(kind, seed, monkeypatch):
    monkeypatch.setattr(sorted_sets, "SORTED_BLOCK_MAX", 2)
    rng, index, plain = random.Random(seed), sorted_sets.SortedSets(), set(map(kind, range(9)))
    index.extend("k", sorted(plain))
    for _ in range(2_000):
        value, start = kind(rng.randrange(20)), kind(rng.randrange(-1, 20))
        (index.remove if value in plain else index.add)("k", value)
        plain ^= {value}
        assert list(index.after("k", start)) == sorted(each for each in plain if each > start)
        assert (index.counts.get("k", 0), index.intern("k", start)) == (len(plain), start)
