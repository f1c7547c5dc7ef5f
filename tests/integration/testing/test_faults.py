"""`crash` and `unavailable`."""

import socket

import pytest

import garbagetruck
from garbagetruck.testing import ClusterError


def test_crashed_holder_releases_nothing(cluster, truck):
    with truck.session(holder="other") as other, other.lease("b", cleanup="blobs:path=b"):
        with truck.session(holder="web", ttl="30s", resume=True) as session, session.lease("a", cleanup="blobs:path=a"):
            cluster.crash("web")
        cluster.advance("29s")
        assert truck.resources.get("a").state == "live"
        cluster.advance("3s")
        assert cluster.cleaned == ["a"]


async def test_crashed_holder_keeps_nothing(cluster):
    async with garbagetruck.connect() as truck, truck.session(resume=True) as session:
        held = await session.acquire("a", cleanup="blobs:path=a")
        with pytest.raises(garbagetruck.LeaseLost, match="simulated a crash"):
            async with session.lease("b", cleanup="blobs:path=b", keep_resource=True):
                cluster.crash()
        with pytest.raises(garbagetruck.SessionLost):
            await session.release(held, keep_resource=True)
        with pytest.raises(garbagetruck.SessionLost):
            await session.acquire("c")
    cluster.advance("1m")
    assert cluster.cleaned == ["a", "b"]


def test_restarted_holder_adopts_its_resource(cluster, truck):
    truck.session(holder="web").open().acquire("a", cleanup="blobs:path=a")
    cluster.crash("web")
    with truck.session(holder="web") as session, session.lease("a", existing=True):
        cluster.advance("1d")
        assert cluster.cleaned == []


@pytest.mark.parametrize("holder", ["wbe", None])
def test_crash_of_unknown_holder_is_refused(cluster, truck, holder):
    if holder:
        truck.acquire("a", holder="web", ttl=5)
    with pytest.raises(ClusterError, match="holders are: 'web'" if holder else "nobody has"):
        cluster.crash(holder)


def test_outage_closes_the_port_and_stops_time(cluster, truck):
    truck.acquire("a", ttl="30s", cleanup="blobs:path=a")
    host, port = cluster.endpoints.split(":")
    with cluster.unavailable():
        with pytest.raises(garbagetruck.Unavailable):
            truck.acquire("b", ttl=5, timeout=3_600)
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection((host, int(port)))
        cluster.advance("1h")
    cluster.advance("29s")
    assert truck.resources.get("a").state == "live"


def test_scratch_falls_back_exactly_while_unavailable(cluster):
    with cluster.unavailable(), garbagetruck.temp_dir(fallback=True) as work:
        assert work.lease is None
        assert work.path.is_dir()
    assert not work.path.exists()
    with garbagetruck.temp_dir(fallback=True) as work:
        assert work.lease is not None


def test_crashed_scratch_is_left_without_an_error(cluster):
    with garbagetruck.temp_dir(fallback=True) as work:
        cluster.crash(work.lease.holder)
    cluster.advance("1d")
    assert not work.path.exists()


def test_advance_ends_the_ticket_of_a_client_that_fails_fast(cluster, monkeypatch):
    monkeypatch.setenv("GARBAGETRUCK_FAIL_FAST", "1")
    monkeypatch.setattr("garbagetruck.client.connection.postponed.RETRY_S", 60)  # no real time may be needed
    with garbagetruck.temp_file() as file:
        ticket = file.hand_over("7d")
    with garbagetruck.use(ticket) as file, cluster.unavailable():
        file.end_ticket()
    cluster.advance("1h")
    assert not file.path.exists()


def test_i21_default_session_outlasts_an_outage(cluster, truck):
    with truck.session() as session, session.lease("a", cleanup="blobs:path=a") as held:
        with cluster.unavailable():
            cluster.advance("1h")
            assert held.in_doubt
        assert not held.in_doubt
        cluster.advance("1h")
        assert cluster.cleaned == []


def test_session_without_resume_is_lost_in_a_long_outage(cluster, truck):
    session = truck.session(resume=False).open()
    held = session.acquire("a", cleanup="blobs:path=a")
    with cluster.unavailable():
        cluster.advance("1h")
    assert held.lost.is_set()
    cluster.advance("1m")
    assert cluster.cleaned == ["a"]


def test_release_that_failed_is_repeated_within_advance(cluster, truck):
    with truck.session(ttl="1h", resume=True) as session:
        held = session.acquire("a", cleanup="blobs:path=a")
        with cluster.unavailable(), pytest.raises(garbagetruck.Unavailable):
            session.release(held)
        cluster.advance("2s")
        assert cluster.cleaned == ["a"]


def test_keep_waits_through_an_outage(cluster, truck):
    with truck.session(resume=True) as session:
        held = session.acquire("a", cleanup="blobs:path=a")
        with cluster.unavailable(), pytest.raises(garbagetruck.OutcomeUnknown):
            session.release(held, keep_resource=True, timeout=0.01)
        assert truck.acquire("a", ttl=5, existing=True).kept


def test_resuming_session_closes_cleanly_in_outage(cluster, truck):
    session = truck.session(resume=True).open()
    session.acquire("a", cleanup="blobs:path=a")
    with cluster.unavailable():
        session.close()
    cluster.advance("12s")
    assert cluster.cleaned == ["a"]
