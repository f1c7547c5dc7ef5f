"""The synchronous client offers the same as the asynchronous one."""

import asyncio
import inspect
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import grpc
import pytest

from garbagetruck.client import Session, SyncSession, SyncTruck, Truck, connect_sync
from garbagetruck.client.calls.services import Cleanups, Namespaces, Resources, Sessions
from garbagetruck.client.calls.snapshots import Snapshots
from garbagetruck.client.connection.portal import Portal
from garbagetruck.client.errors import LeaseEnded, LeaseLost
from garbagetruck.client.lease import HeldLease, Lease, Lost
from garbagetruck.client.sync import (
    SyncCleanups,
    SyncLease,
    SyncLost,
    SyncNamespaces,
    SyncResources,
    SyncSessions,
    SyncSnapshots,
)
from garbagetruck.v1 import cluster_pb2, event_pb2, lease_pb2
from tests.support.waiting import until
from tests.unit.client.fake_cluster import FakeClock, Node, acquired, lease, nodes, refusal, world
from tests.unit.client.restorable import Cluster
from tests.unit.client.sessions import serve_session

WRAPPERS = [
    (Truck, SyncTruck),
    (Session, SyncSession),
    (Sessions, SyncSessions),
    (Resources, SyncResources),
    (Cleanups, SyncCleanups),
    (Namespaces, SyncNamespaces),
    (Snapshots, SyncSnapshots),
]
NOT_FOR_USERS = {
    "attach",
    "register_anew",
    "note_release",
    "call_close",
    "call_open",
    "call_renew",
    "abandon",
}
NOT_FOR_USERS |= {"beat_now", "crash", "is_beating", "skip"}  # for an observer
NOT_FOR_USERS |= {"block", "is_idle", "is_keeping", "note_ticket", "keeps", "owe", "start"}  # for temporary things
NOT_FOR_USERS |= {"has_unsent_calls", "pause", "unpause"}  # for forks
NOT_FOR_USERS |= {"holds"}  # for a keep through the client


@pytest.fixture
def served() -> Iterator[Node]:
    """A scripted node on a loop of its own, as the synchronous side would meet one."""
    started: list[Node] = []
    ready = threading.Event()
    stop: list[Callable[[], object]] = []

    async def serve() -> None:
        done = asyncio.Event()
        loop = asyncio.get_running_loop()
        stop.append(lambda: loop.call_soon_threadsafe(done.set))
        async with nodes(1) as running:
            started.extend(running)
            ready.set()
            await done.wait()

    thread = threading.Thread(target=lambda: asyncio.run(serve()))
    thread.start()
    assert ready.wait(60.0)
    yield started[0]
    stop[0]()
    thread.join(60.0)
    assert not thread.is_alive()


@pytest.mark.parametrize(("asynchronous", "synchronous"), WRAPPERS)
def test_sync_client_has_every_public_name(asynchronous: type, synchronous: type) -> None:
    names = {name for name in dir(asynchronous) if not name.startswith("_")} - NOT_FOR_USERS
    there = {name for name in dir(synchronous) if not name.startswith("_")}
    assert names <= there


@pytest.mark.parametrize("name", ["renew", "release"])
def test_handwritten_methods_match_async_signatures(name: str) -> None:
    parameters = [list(inspect.signature(getattr(side, name)).parameters) for side in (Truck, SyncTruck)]
    assert parameters[0] == parameters[1]


def test_sync_lease_has_async_attributes() -> None:
    own = {name for name in vars(Lease) if not name.startswith("_")} - {"guard", "loss"}
    assert own <= {name for name in dir(SyncLease) if not name.startswith("_")}
    assert issubclass(SyncLease, HeldLease)
    lost = {name for name in dir(Lost) if not name.startswith("_")} - {"set", "give_back", "is_in_doubt"}
    assert lost <= {name for name in dir(SyncLost) if not name.startswith("_")}


def test_sync_lease_calls_work(served: Node, clock) -> None:
    served.answer("Acquire", acquired())
    served.answer("Renew", lease_pb2.RenewResponse(remaining_ms=30_000))
    served.answer("BatchRenew", lease_pb2.BatchRenewResponse(remaining_ms=[20_000]))
    served.answer("Release", lease_pb2.ReleaseResponse())
    served.answer("BatchRelease", lease_pb2.BatchReleaseResponse(released=1))
    served.answer("GetLease", lease_pb2.GetLeaseResponse(lease=lease()))
    served.answer("GetStatus", cluster_pb2.GetStatusResponse())
    with connect_sync(served.address, timeout=60, namespace="media", world=world(clock)) as truck:
        taken = truck.acquire("uploads/42", holder="resizer-7", ttl=30.0)
        assert (taken.id, taken.fencing_token) == ("lease-1", 11)
        assert taken.remaining == 30.0
        assert not taken.lost.is_set()
        assert not taken.lost.wait(0.01)
        assert truck.renew(taken) == 30.0
        assert truck.renew([taken.id]) == [20.0]
        assert truck.get_lease(taken.id).state == "active"
        truck.release(taken)
        assert truck.release([taken]) == [None]
        assert not truck.status().healthy
        assert truck.in_namespace("other").acquire("a", holder="h", ttl=1.0).resource == "uploads/42"
    assert [request.namespace for request in served.requests("Acquire")] == ["media", "other"]


def test_sync_renew_error_marks_lease_lost(served: Node) -> None:
    served.answer("Acquire", acquired())
    served.answer("Renew", refusal(grpc.StatusCode.FAILED_PRECONDITION, "LEASE_ENDED"))
    with connect_sync(served.address, timeout=60) as truck:
        taken = truck.acquire("uploads/42", holder="resizer-7", ttl=30.0)
        with pytest.raises(LeaseEnded):
            truck.renew(taken)
        assert taken.lost.is_set()
        assert taken.lost.wait(5.0)
        assert taken.lost.reason


def hold_until_lost(truck: SyncTruck, clock: FakeClock) -> None:
    with truck.session(holder="resizer-7", ttl=60.0, resume=False) as session, session.lease("uploads/43") as held:
        clock.advance(25.0)
        assert held.lost.wait(60.0)


def test_sync_session_renews_itself(served: Node, clock) -> None:
    serve_session(served, 60_000)
    with connect_sync(served.address, timeout=60, world=world(clock)) as truck:
        with truck.session(holder="resizer-7", ttl=60.0, resume=False) as session, session.lease("uploads/43") as held:
            for _ in range(3):
                clock.advance(25.0)
                until(lambda: session.remaining == 60.0)
            assert not held.lost.is_set()
            assert [one.id for one in session.leases] == [held.id]
        assert len(served.requests("Release")) == 1
        assert len(served.requests("CloseSession")) == 1
        served.answer("RenewSession", refusal(grpc.StatusCode.NOT_FOUND, "SESSION_NOT_FOUND"))
        with pytest.raises(LeaseLost):
            hold_until_lost(truck, clock)


def test_sync_session_survives_restore(served: Node, clock) -> None:
    cluster = Cluster(ttl_ms=60_000)
    cluster.serve(served)
    with (
        connect_sync(served.address, timeout=60, world=world(clock)) as truck,
        truck.session(holder="resizer-7", ttl=60.0, resume=False) as session,
    ):
        held = session.acquire("uploads/43", existing=True)
        before = (session.id, held.id, held.fencing_token)
        cluster.restore()
        clock.advance(25.0)
        assert session.registered_anew() == 1
        assert not cluster.acquired[-1].existing, "the restored cluster may have lost the resource"
        assert set(before).isdisjoint((session.id, held.id, held.fencing_token))
        assert not held.lost.is_set()
        assert [one.id for one in session.leases] == [held.id]
        session.release(held)
        assert cluster.released == ["uploads/43"]


def test_sync_lists_and_watch_are_iterable(served: Node) -> None:
    async def stream(request: Any, context: Any) -> AsyncIterator[event_pb2.WatchResponse]:
        yield event_pb2.WatchResponse(events=[event_pb2.Event(index=4)], next_index=5)
        await asyncio.Event().wait()

    served.answer(
        "ListLeases",
        lease_pb2.ListLeasesResponse(leases=[lease(id="a")], next_page_token="more"),
        lease_pb2.ListLeasesResponse(leases=[lease(id="b")]),
    )
    served.answer("Watch", stream)
    with connect_sync(served.address, timeout=60) as truck:
        assert [one.id for one in truck.list_leases()] == ["a", "b"]
        assert [one.id for one in truck.list_leases().page("more").items] == ["b"]
        assert next(iter(truck.watch(from_index=4))).index == 4


def test_no_thread_outlives_a_truck(served: Node) -> None:
    before = set(threading.enumerate())
    with connect_sync(served.address, timeout=60):
        assert len(set(threading.enumerate()) - before) >= 1
    left = {thread.name for thread in set(threading.enumerate()) - before}
    assert "garbagetruck-client" not in left


def test_portal_raises_when_not_running() -> None:
    async def nothing() -> None:
        return None

    coroutine = nothing()
    with pytest.raises(RuntimeError, match="connect_sync"):
        Portal().run(coroutine)
    coroutine.close()


def test_sync_methods_share_async_docstrings() -> None:
    assert inspect.getdoc(SyncTruck.__dict__["acquire"]) == inspect.getdoc(Truck.acquire)
