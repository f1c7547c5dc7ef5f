"""`when_absent = "discard"` on a whole node, whose time is skipped."""

import grpc
import pytest

import garbagetruck
from garbagetruck.v1 import worker_pb2, worker_pb2_grpc

HOST = "a-0123456789abcdef"
SCRATCH = {"kind": "worker", "per_host": True, "absent_max": "1d"}


@pytest.fixture
def truck(cluster):
    cluster.handle("scratch", **SCRATCH, when_absent="discard")
    with garbagetruck.connect_sync(cluster.endpoints) as truck:
        truck.acquire("r", ttl="1h", cleanup=garbagetruck.Cleanup("scratch", host=HOST, path="r"))
        yield truck


def states(truck):
    return [each.state for each in truck.resources.list()]


@pytest.mark.long
def test_i13_host_is_given_up_and_nothing_counts_as_cleaned(cluster, truck):
    cluster.advance("23h")
    assert states(truck) == ["due"]
    cluster.advance("1h")
    assert states(truck) == []
    assert cluster.cleaned == cluster.cleanups == []


def test_i12_any_poll_begins_the_wait_anew(cluster, truck):
    truck.acquire("r", holder="other", ttl="7d")
    cluster.advance("23h")
    leaving = worker_pb2.PollRequest(worker_id="w" * 16, handler="scratch", name="w", host=HOST, machine="m")
    with grpc.insecure_channel(cluster.endpoints) as channel:
        worker_pb2_grpc.WorkerServiceStub(channel).Poll(leaving, timeout=30)
    cluster.advance("23h")
    assert states(truck) == ["live"]
    cluster.advance("1h")
    assert states(truck) == []


@pytest.mark.long
def test_option_can_be_removed_and_set_again(cluster, truck):
    cluster.advance("1m")
    cluster.handle("scratch", **SCRATCH)
    cluster.advance("2d")
    cluster.handle("scratch", **SCRATCH, when_absent="discard")
    cluster.advance("23h")
    assert states(truck) == ["dead_letter"]
    cluster.advance("1h")
    assert states(truck) == []
