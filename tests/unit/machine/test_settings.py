"""What every node applies by is replicated: bounds, namespaces, members, the cluster's own name."""

from operator import attrgetter

import pytest
from msgspec.structs import replace

from garbagetruck.base.namespace_settings import SETTINGS, Unit
from garbagetruck.cluster.api.namespace import build_set_operation
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.namespaces import DEFAULT_CLEANUP
from garbagetruck.cluster.machine.records import (
    Bounds,
    CleanupSettings,
    EventType,
    NamespaceLimits,
    ResourceState,
    validation,
)
from garbagetruck.cluster.machine.records.operations import CreateCluster, RegisterMember, SetBounds, SetNamespace
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, LeaseGranted, Reason
from garbagetruck.v1.namespace_pb2 import NamespaceServiceSetRequest
from tests.support.machine_driver import AT_ONCE, MEMBER, NO_BRAKE, MachineDriver, accepted, file, refused


@pytest.fixture
def log() -> MachineDriver:
    return MachineDriver().begin()


# -- bounds -------------------------------------------------------------------------------------------------------


def test_bounds_are_replicated(log: MachineDriver) -> None:
    narrow = Bounds(ttl_ms_min=1_000, ttl_ms_max=2_000)
    log.bounds(narrow)
    refused(log.one(log.acquiring(ttl_ms=999)), Reason.INVALID_ARGUMENT)
    refused(log.one(log.acquiring(ttl_ms=2_001)), Reason.INVALID_ARGUMENT)
    lease = accepted(log.one(log.acquiring(ttl_ms=2_000)), LeaseGranted).lease
    refused(log.one(log.renewing(lease.id, ttl_ms=2_001)), Reason.INVALID_ARGUMENT)
    other = Machine()
    for payload in log.payloads:
        other.apply(payload)
    assert other.bounds == narrow
    assert other.digest() == log.machine.digest()


def test_bounds_apply_from_next_operation(log: MachineDriver) -> None:
    outcomes = log.many(
        log.acquiring("r1", ttl_ms=100), SetBounds(Bounds(ttl_ms_min=1_000)), log.acquiring("r2", "h", 100)
    )
    accepted(outcomes[0], LeaseGranted)
    refused(outcomes[2], Reason.INVALID_ARGUMENT)


@pytest.mark.parametrize("value", [0, -1, (1 << 63) - 1, (1 << 64) - 1])
@pytest.mark.parametrize("name", Bounds.__struct_fields__)
def test_out_of_range_bound_is_refused(log: MachineDriver, name: str, value: int) -> None:
    digest = log.machine.digest()
    why = refused(log.one(SetBounds(replace(Bounds(), **{name: value}))), Reason.INVALID_ARGUMENT)
    assert name in why.message
    assert log.machine.digest() == digest


def test_min_ttl_above_max_is_refused(log: MachineDriver) -> None:
    refused(log.one(SetBounds(Bounds(ttl_ms_min=10, ttl_ms_max=9))), Reason.INVALID_ARGUMENT)


def test_the_default_bounds_are_settable(log: MachineDriver) -> None:
    log.bounds(Bounds())


# -- namespaces ---------------------------------------------------------------------------------------------------


def test_set_namespace_checks_revision(log: MachineDriver) -> None:
    assert log.one(log.setting("team")) == Acknowledged(1)
    assert log.one(log.setting("team", limits=NamespaceLimits(leases_max=5))) == Acknowledged(2)
    changed = refused(log.one(log.setting("team", revision=1)), Reason.NAMESPACE_CHANGED)
    assert dict(changed.metadata) == {"namespace": "team", "revision": "2"}
    assert log.one(log.setting("team", revision=2)) == Acknowledged(3)
    missing = refused(log.one(log.setting("other", revision=1)), Reason.NAMESPACE_NOT_FOUND)
    assert dict(missing.metadata) == {"namespace": "other", "advice": "namespace set"}
    seen = log.machine.namespace("team")
    assert seen is not None
    assert seen.limits == NamespaceLimits()
    assert len(log.events(EventType.NAMESPACE_CHANGED)) == 1 + 3


def test_namespaces_are_bounded(log: MachineDriver) -> None:
    log.bounds(Bounds(namespaces_max=2))
    log.settings("one")
    refused(log.one(log.setting("two")), Reason.QUOTA_EXCEEDED)
    log.settings("one")


def test_lower_limits_refuse_only_new_leases(log: MachineDriver) -> None:
    leases = [log.lease(f"r{number}") for number in range(3)]
    log.settings(limits=NamespaceLimits(leases_max=1, leases_per_holder_max=1, resources_max=1))
    refused(log.one(log.acquiring("r0", "other")), Reason.QUOTA_EXCEEDED)
    assert log.renew(*(each.id for each in leases)).refusals == ()
    log.release(*(each.id for each in leases))
    log.lease("r0", "other")


def test_pause_is_idempotent_but_resume_is_not(log: MachineDriver) -> None:
    for where in ("", "default"):
        for _ in range(2):
            accepted(log.one(log.pausing(where)), Acknowledged)
        accepted(log.one(log.resuming(where)), Acknowledged)
        refused(log.one(log.resuming(where)), Reason.NOT_PAUSED)
    refused(log.one(log.pausing("nowhere")), Reason.NAMESPACE_NOT_FOUND)
    refused(log.one(log.resuming("nowhere")), Reason.NAMESPACE_NOT_FOUND)
    assert log.machine.cleanups_pause_reason == ""


def test_cluster_pause_reports_reason(log: MachineDriver) -> None:
    log.one(log.pausing())
    assert (log.machine.cleanups_paused, log.machine.cleanups_pause_reason) == (True, "look first")
    assert log.machine.summary().paused


def test_i3_second_pause_keeps_earlier_reason(log: MachineDriver) -> None:
    """A script pauses for a migration, and resumes after it: whoever looks in between still sees what it would lift."""
    log.one(replace(log.pausing(), reason="nodes differ"))
    log.one(replace(log.pausing(), reason="a migration"))
    log.one(replace(log.pausing(), reason="a migration"))
    assert log.machine.cleanups_pause_reason == "a migration; paused before: nodes differ"
    log.one(log.resuming())
    assert log.machine.cleanups_pause_reason == ""
    log.one(replace(log.pausing(), reason="a migration"))
    assert log.machine.cleanups_pause_reason == "a migration"


# -- the cluster and its members ----------------------------------------------------------------------------------


def test_a_cluster_is_made_once(log: MachineDriver) -> None:
    refused(log.one(CreateCluster("another", 2, (MEMBER,))), Reason.CLUSTER_EXISTS)
    assert (log.machine.cluster_id, log.machine.incarnation) == ("cluster-1", 1)


@pytest.mark.parametrize(
    "operation",
    [
        CreateCluster("", 1, (MEMBER,)),
        CreateCluster("c", 0, (MEMBER,)),
        CreateCluster("c", -1, (MEMBER,)),
        CreateCluster("c", 1 << 13, (MEMBER,)),
        CreateCluster("c", 1, ()),
        CreateCluster("c", 1, (MEMBER, replace(MEMBER, disk_id="2"))),
        CreateCluster("c", 1, (replace(MEMBER, id=""),)),
        CreateCluster("c", 1, tuple(replace(MEMBER, id=f"n{number}") for number in range(16))),
    ],
)
def test_invalid_create_cluster_is_refused(operation: CreateCluster) -> None:
    log = MachineDriver()
    refused(log.one(operation), Reason.INVALID_ARGUMENT)
    assert log.machine.cluster_id == ""
    assert log.machine.members() == ()


def test_member_registers_only_with_own_disk(log: MachineDriver) -> None:
    moved = replace(MEMBER, api="10.0.0.1:7101", version="1.1.0")
    accepted(log.one(RegisterMember(moved)), Acknowledged)
    assert log.machine.members() == (moved,)
    accepted(log.one(RegisterMember(moved)), Acknowledged)
    assert len(log.events(EventType.MEMBER_CHANGED)) == 1
    refused(log.one(RegisterMember(replace(moved, disk_id="wiped"))), Reason.MEMBER_UNKNOWN)
    refused(log.one(RegisterMember(replace(moved, disk_id=""))), Reason.MEMBER_UNKNOWN)
    refused(log.one(RegisterMember(replace(moved, id="n9"))), Reason.MEMBER_UNKNOWN)
    assert log.machine.members() == (moved,)


def test_first_registered_disk_binds_member() -> None:
    log = MachineDriver()
    log.one(CreateCluster("c", 1, (replace(MEMBER, disk_id=""),)))
    accepted(log.one(RegisterMember(MEMBER)), Acknowledged)
    refused(log.one(RegisterMember(replace(MEMBER, disk_id="other"))), Reason.MEMBER_UNKNOWN)


def test_fresh_machine_has_only_default_namespace() -> None:
    machine = Machine()
    assert [each.name for each in machine.namespaces()] == ["default"]
    assert machine.digest() == Machine().digest()
    assert (machine.clock_ms, machine.epoch, machine.event_index) == (0, 0, 0)
    assert AT_ONCE.grace_ms_min < machine.namespaces()[0].cleanup.grace_ms_min
    assert machine.namespaces()[0].brake.enabled
    assert not NO_BRAKE.enabled


# -- only what is given -------------------------------------------------------------------------------------------


def test_only_given_settings_change(log: MachineDriver) -> None:
    before = log.machine.namespaces()[0]
    limits, cleanup = NamespaceLimits(leases_max=7, sessions_max=8), CleanupSettings(attempts_max=99)
    log.one(log.setting(limits=limits, cleanup=cleanup, given=("limits.leases_max",)))
    seen = log.machine.namespaces()[0]
    assert seen.limits == replace(before.limits, leases_max=7)
    assert (seen.cleanup, seen.brake) == (before.cleanup, before.brake)
    assert seen.revision == before.revision + 1


def test_i6_concurrent_partial_updates_both_apply(log: MachineDriver) -> None:
    ann = log.setting(limits=NamespaceLimits(leases_max=7), given=("limits.leases_max",), request_id="ann")
    bob = log.setting(cleanup=CleanupSettings(attempts_max=9), given=("cleanup.attempts_max",), request_id="bob")
    first, second = log.many(ann, bob)
    seen = log.machine.namespaces()[0]
    assert (seen.limits.leases_max, seen.cleanup.attempts_max) == (7, 9)
    assert log.many(ann, bob) == (first, second), "and a repetition is the same request, though things have changed"
    assert log.machine.namespaces()[0] == seen


def test_i11_update_is_validated_with_kept_settings(log: MachineDriver) -> None:
    log.settings(cleanup=CleanupSettings(retry_delay_ms_min=1_000, retry_delay_ms_max=8_000))
    digest = log.machine.digest()
    slower = CleanupSettings(retry_delay_ms_min=9_000, retry_delay_ms_max=99_000)
    why = refused(log.one(log.setting(cleanup=slower, given=("cleanup.retry_delay_ms_min",))), Reason.INVALID_ARGUMENT)
    assert why.field == "cleanup.retry_delay_ms_max"
    assert log.machine.digest() == digest
    accepted(log.one(log.setting(cleanup=slower)), Acknowledged)


def test_unknown_setting_name_is_refused(log: MachineDriver) -> None:
    refused(log.one(log.setting(given=("limits.leases_min",))), Reason.INVALID_ARGUMENT)


def test_every_setting_has_its_bounds() -> None:
    assert [each.name for each in SETTINGS if each.bounds] == [
        each.name for each in SETTINGS if each.unit in (Unit.COUNT, Unit.MILLISECONDS)
    ]


def test_i3_invalid_settings_are_refused_in_released_order(log: MachineDriver) -> None:
    order = [
        "limits.leases_max",
        "limits.leases_per_holder_max",
        "limits.sessions_max",
        "limits.resources_max",
        "cleanup.grace_ms_min",
        "cleanup.attempts_max",
        "cleanup.retry_delay_ms_min",
        "cleanup.retry_delay_ms_max",
        "brake.holders_min",
        "brake.window_ms",
        "brake.wait_ms_max",
        "cleanup.silence_wait_ms",
        "cleanup.scratch_grace_ms",
        "brake.share",
    ]
    for position, first in enumerate(order):
        operation = changing(log, dict.fromkeys(reversed(order[position:]), -1))
        assert refused(log.one(operation), Reason.INVALID_ARGUMENT).field == first


@pytest.mark.parametrize("setting", [each for each in SETTINGS if each.bounds], ids=attrgetter("name"))
def test_a_setting_takes_exactly_its_bounds(log: MachineDriver, setting) -> None:
    least, most = setting.bounds
    for value in least, most:
        assert validation.check_operation(changing(log, {setting.name: value}), Bounds()) is None
    for value in least - 1, most + 1:
        assert refused(log.one(changing(log, {setting.name: value})), Reason.INVALID_ARGUMENT).field == setting.name


def changing(log: MachineDriver, values: dict[str, int]) -> SetNamespace:
    """The operation that the API makes of these settings."""
    request = NamespaceServiceSetRequest()
    for name, value in values.items():
        section, field = name.split(".")
        setattr(getattr(request, section), field, value)
    return build_set_operation(request, "default", log.at_ms)


def test_i1_raised_grace_protects_existing_resources(log: MachineDriver) -> None:
    """An operator raises it before something risky: what is in use by then is what it is to protect."""
    log.settings(cleanup=CleanupSettings(grace_ms_min=500))
    lease = log.lease("r", cleanup=file("a"))
    log.settings(cleanup=CleanupSettings(grace_ms_min=60_000))
    log.release(lease.id)
    log.advance(60_000)
    assert log.resource("r").state is ResourceState.ORPHANED
    assert log.machine.grace_ms(log.resource("r")) == 60_000
    log.advance(1)
    assert log.resource("r").state is ResourceState.DUE


def test_the_time_limit_of_a_brake_can_be_set():
    log = MachineDriver().begin()
    log.one(replace(log.setting(), brake_wait_ms_max=5_000))
    assert log.machine.namespace("default").brake_wait_ms_max == 5_000


def test_a_new_cluster_gets_the_newest_defaults():
    log = MachineDriver()
    log.enter_epoch()
    log.one(CreateCluster("cluster-1", 1, (MEMBER,)))
    log.upgrade()
    assert log.machine.namespace("default").cleanup == DEFAULT_CLEANUP
