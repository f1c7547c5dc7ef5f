"""Metrics: named by convention, listed on their page, bounded in their labels, true at the moment of a scrape."""

import re
from pathlib import Path

from prometheus_client.parser import text_string_to_metric_families

from garbagetruck.cluster.access.guard import AccessFacts
from garbagetruck.cluster.machine.records import Bounds, CleanupSpec, EventType
from garbagetruck.cluster.machine.records.operations import AcquireLease, PauseCleanups, ReleaseLeases, SetBounds
from garbagetruck.cluster.observe.metrics import NodeMetrics
from garbagetruck.cluster.status import HandlerFacts, NodeRole
from tests.unit.observe import metrics_page
from tests.unit.observe.metered_node import World, exercise, names_of
from tests.unit.observe.node import a_node

PAGE = Path(__file__).parents[3] / "docs/reference/metrics.md"
FILE = CleanupSpec("file", (("path", "a"),), "file:/a")


def acquire(world: World, number: int, cleanup: CleanupSpec | None = None, at_ms: int = 1_000) -> None:
    world.apply(
        AcquireLease(at_ms, "default", "", f"lease-{number}", f"r{number}", "h", 60_000, cleanup=cleanup), at_ms=at_ms
    )


def test_every_metric_is_documented_and_nothing_else_is() -> None:
    world = World()
    exercise(world)
    listed = set(re.findall(r"^\| `((?:garbagetruck|grpc)_[a-z_]+)`", PAGE.read_text(encoding="utf-8"), re.MULTILINE))
    assert listed == names_of(world)
    assert PAGE.read_text(encoding="utf-8") == metrics_page.render(), metrics_page.__doc__


def test_names_follow_the_conventions() -> None:
    world = World()
    exercise(world)
    for line in world.text().splitlines():
        if not line.startswith("# TYPE garbagetruck_"):
            continue
        _, _, name, kind = line.split(" ")
        assert (kind == "counter") == name.endswith("_total"), line
        assert not re.search(r"_(ms|millis|milliseconds|kb|percent)$", name), line
        assert not name.endswith("_created")


def test_labels_hold_no_client_input() -> None:
    world = World()
    exercise(world)
    labels: dict[str, set[str]] = {}
    for family in text_string_to_metric_families(world.text()):
        if family.name.startswith(("garbagetruck", "grpc")):
            for sample in family.samples:
                for key, value in sample.labels.items():
                    labels.setdefault(key, set()).add(value)
    assert set(labels) <= {
        "grpc_type",
        "grpc_service",
        "grpc_method",
        "grpc_code",
        "handler",
        "reason",
        "result",
        "state",
        "type",
        "le",
        "version",
        "connection",
        "cause",
        "outcome",
        "mode",
        "digest",
    }
    assert labels["handler"] == {"file"}
    assert labels["reason"] == {"CLEANUP_NOT_DUE", "ERROR", "NotSealed"}
    assert labels["type"] == {each.value for each in EventType}


def test_gauges_are_true_at_the_moment_of_the_scrape() -> None:
    world = World()
    assert world.value("garbagetruck_leases") == 0
    acquire(world, 1, FILE)
    acquire(world, 2)
    assert world.value("garbagetruck_leases") == 2
    assert world.value("garbagetruck_resources") == 2
    world.apply(ReleaseLeases(1_000, "default", ("lease-1",)))
    assert world.value("garbagetruck_cleanups", state="orphaned") == 1
    world.apply(at_ms=3_001)
    assert world.value("garbagetruck_cleanups", state="due") == 1
    assert world.value("garbagetruck_oldest_overdue_cleanup_seconds") == 0
    world.facts = a_node(clock_ms=10_501)
    assert world.value("garbagetruck_oldest_overdue_cleanup_seconds") == 7.5
    world.apply(PauseCleanups(1_000, "", "", "", "look first"))
    assert world.value("garbagetruck_cleanups_paused") == 1
    world.apply(PauseCleanups(1_000, "default", "", "", "look first"))
    assert world.value("garbagetruck_namespaces_paused") == 1


def test_gauges_report_leadership_and_readiness() -> None:
    world = World()
    assert world.value("garbagetruck_server_has_leader") == 1
    assert world.value("garbagetruck_server_is_leader") == 1
    assert world.value("garbagetruck_ready") == 1
    world.facts = a_node(role=NodeRole.CANDIDATE, leader_id="", not_ready=("no leader is known",))
    assert world.value("garbagetruck_server_has_leader") == 0
    assert world.value("garbagetruck_server_is_leader") == 0
    assert world.value("garbagetruck_ready") == 0
    assert world.value("garbagetruck_server_proposals_applied_total") == 40


def test_peer_refusals_are_counted_by_cause() -> None:
    world = World()
    world.facts = a_node(refusals={("raft", "another cluster"): 3, ("peer", "oversize frame"): 1})
    assert world.value("garbagetruck_peers_refused_total", connection="raft", cause="another cluster") == 3
    assert world.value("garbagetruck_peers_refused_total", connection="peer", cause="oversize frame") == 1


def test_first_leader_is_not_counted_as_change() -> None:
    class Status:
        def __init__(self, leader: str | None) -> None:
            self.leader = leader

    world = World()
    for leader in (None, "n1", "n1", None, "n1", "n2", None, "n3"):
        world.metrics.log.on_status(Status(leader))
    assert world.value("garbagetruck_server_leader_changes_seen_total") == 2


def test_events_are_counted_once_the_node_has_caught_up() -> None:
    world = World()
    world.metrics = NodeMetrics(lambda: world.facts, world.machine)
    world.is_replaying = True
    acquire(world, 1)
    acquire(world, 2)
    world.is_replaying = False
    acquire(world, 3)
    assert world.value("garbagetruck_events_total", type="lease_acquired") == 0
    acquire(world, 4)
    acquire(world, 5)
    assert world.value("garbagetruck_events_total", type="lease_acquired") == 2
    assert world.value("garbagetruck_operations_applied_total") == 2
    assert world.value("garbagetruck_batch_operations_count") == 2


def test_no_counter_shows_a_value_of_the_past_during_a_replay() -> None:
    world = World()
    names = {f"garbagetruck_{each}_total" for each in ("cleanups_done", "cleanups_kept", "cluster_clock_seconds")}
    assert names <= names_of(world)
    world.facts = a_node(is_replaying=True)
    assert not names & names_of(world)
    assert world.value("garbagetruck_leases") == 0


def test_events_evicted_from_ring_are_not_counted() -> None:
    world = World()
    world.apply(SetBounds(Bounds(events_max=3)))
    world.apply(
        *(AcquireLease(1_000, "default", "", f"lease-{number}", f"r{number}", "h", 60_000) for number in range(10))
    )
    assert world.value("garbagetruck_events_total", type="lease_acquired") == 3


def test_calls_are_counted_by_method_and_code() -> None:
    world = World()
    method = world.metrics.calls.create_method_observer("garbagetruck.v1.LeaseService", "Renew", "unary")
    labels = {"grpc_type": "unary", "grpc_service": "garbagetruck.v1.LeaseService", "grpc_method": "Renew"}
    method.record_call_started()
    method.record_call_started()
    method.record_call_finished("OK", 0.003)
    assert world.value("garbagetruck_calls_in_flight") == 1
    method.record_call_finished("NOT_FOUND", 0.001)
    assert world.value("grpc_server_started_total", **labels) == 2
    assert world.value("grpc_server_handled_total", **labels, grpc_code="NOT_FOUND") == 1
    assert world.value("grpc_server_handling_seconds_count", **labels) == 2
    assert world.value("garbagetruck_calls_in_flight") == 0


def test_a_long_poll_is_counted_but_is_no_slow_call():
    world = World()
    labels = {"grpc_type": "unary", "grpc_service": "garbagetruck.v1.WorkerService"}
    for name in "Poll", "Begin":
        method = world.metrics.calls.create_method_observer(labels["grpc_service"], name, "unary")
        method.record_call_started()
        method.record_call_finished("OK", 10.0)
    assert world.value("grpc_server_handled_total", **labels, grpc_method="Poll", grpc_code="OK") == 1
    assert world.value("grpc_server_handling_seconds_count", **labels, grpc_method="Poll") is None
    assert world.value("grpc_server_handling_seconds_count", **labels, grpc_method="Begin") == 1


def test_handlers_are_reported_by_name_while_the_node_leads():
    world = World()
    handlers = (
        HandlerFacts(name="carts", kind="worker", waiting=9, waiting_for_worker=5, worker_count=2, absent_host_count=1),
        HandlerFacts(name="file", kind="file", waiting=3),
        HandlerFacts(name="not-configured", kind="", waiting=1),
    )

    def reported():
        return [each for each in world.text().splitlines() if each.startswith("garbagetruck_handler_")]

    world.facts = a_node(handlers=handlers)
    assert reported() == [
        'garbagetruck_handler_cleanups_waiting{handler="carts"} 9.0',
        'garbagetruck_handler_cleanups_waiting{handler="file"} 3.0',
        'garbagetruck_handler_cleanups_without_worker{handler="carts"} 5.0',
        'garbagetruck_handler_workers{handler="carts"} 2.0',
        'garbagetruck_handler_absent_hosts{handler="carts"} 1.0',
        'garbagetruck_handler_discards_when_absent{handler="carts"} 0.0',
    ]
    world.facts = a_node(role=NodeRole.FOLLOWER)
    assert reported() == []


def test_a_refused_handlers_file_is_reported_by_any_node():
    world = World()
    assert world.value("garbagetruck_handlers_file_invalid") == 0
    world.facts = a_node(role=NodeRole.FOLLOWER, handlers_problem="line 3 is no TOML")
    assert world.value("garbagetruck_handlers_file_invalid") == 1


def test_access_and_memory_are_reported():
    world = World()
    refusals, expiries = (("resizer", "LeaseService.Renew", 3, 5_000),), (("token", 8_000), ("token", 9_000))
    world.facts = a_node(access=AccessFacts("enforce", "9f", "it is empty", refusals, expiries, ""), memory_low=True)
    assert world.value("garbagetruck_access_info", mode="enforce", digest="9f") == 1
    assert world.value("garbagetruck_access_refused_total", grant="resizer", method="LeaseService.Renew") == 3
    assert world.value("garbagetruck_access_last_refusal_timestamp_seconds") == 5
    assert world.value("garbagetruck_credential_expiry_timestamp_seconds", name="token") == 8
    assert world.value("garbagetruck_grants_file_invalid") == world.value("garbagetruck_memory_low") == 1
    assert world.value("garbagetruck_api_tls_invalid") == 0
    assert world.value("garbagetruck_api_certificate_invalid") == 0
    world.facts = a_node(access=AccessFacts("off", certificate_invalid=True))
    assert world.value("garbagetruck_api_certificate_invalid") == 1


def test_two_nodes_in_one_process_share_no_metric() -> None:
    one, other = World(), World()
    one.metrics.cleanups.cleanup_completed("file", 0.1)
    assert one.value("garbagetruck_reclaim_lateness_seconds_count") == 1
    assert other.value("garbagetruck_reclaim_lateness_seconds_count") == 0
