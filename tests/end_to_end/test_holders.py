"""Programs that hold leases on a real cluster while they compute, fork, or are killed."""

import asyncio
import subprocess
import sys
import uuid
from dataclasses import replace
from pathlib import Path

import psutil
import pytest

import garbagetruck
from garbagetruck.cli.exits import Exit
from garbagetruck.client.errors import ResourceNotFound
from garbagetruck.client.world import real_world
from tests.cluster_fixtures.command_line import AT_A_TERMINAL, GARBAGETRUCK, Line, environment
from tests.support.waiting import until
from tests.unit.client.fake_cluster import FakeClock


async def test_i1_blocked_event_loop_loses_no_lease(shared, monkeypatch):
    """The test moves the client's clock."""
    monkeypatch.setattr("garbagetruck.client.session.heartbeat.CLOCK_CHECK_S_MAX", 0.01)
    clock = FakeClock()
    async with (
        garbagetruck.connect(shared.endpoints, timeout=30.0, world=replace(real_world(), boottime_ns=clock)) as truck,
        truck.session(holder="computes", ttl=300.0) as session,
    ):
        lease = await session.acquire("computed")
        for _ in range(3):
            clock.advance(110.0)
            until(lambda: session.remaining > 200.0)  # blocks the loop
        assert not lease.lost.is_set()
        assert (await truck.get_lease(lease.id)).state == "active"
        await truck.release_holder("computes")
        clock.advance(110.0)
        with pytest.raises(garbagetruck.LeaseLost):
            async with lease.guard():
                await asyncio.sleep(60)


def test_session_loss_error_explains_gil(shared):
    """To the client's thread, such a call is a jump of the clock."""
    clock = FakeClock()
    world = replace(real_world(), boottime_ns=clock)
    with (
        garbagetruck.connect_sync(shared.endpoints, timeout=30.0, world=world) as truck,
        pytest.raises(garbagetruck.SessionLost, match=r"GIL.*another process"),
        truck.session(holder="native", ttl=60.0, resume=False),
    ):
        clock.advance(61.0)


def seen_by_children(cluster, scenario):
    program = [sys.executable, Path(__file__).with_name("forking_program.py"), scenario, cluster.endpoints]
    ran = subprocess.run(program, capture_output=True, text=True, timeout=100, check=False)
    assert ran.returncode == 0, ran.stderr
    assert "Traceback" not in ran.stderr
    return ran.stdout.splitlines()


def test_i1_forked_child_fails_without_harming_parent(shared):
    seen = seen_by_children(shared, "connected")
    assert ["connect only after forking, close the client before forking" in line for line in seen] == [True] * 4, seen


@pytest.mark.long
def test_recommended_fork_patterns_work(shared):
    assert seen_by_children(shared, "advised") == ["works"] * 3


@pytest.mark.long
def test_fork_beside_another_librarys_channel_is_refused(shared):
    assert ["connect only after forking" in line for line in seen_by_children(shared, "beside")] == [True] * 2


def test_client_knows_all_threads_of_grpc(shared):
    assert seen_by_children(shared, "threads") == ["True", "True []"]


def runs(process):
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


@pytest.mark.parametrize("terminal", [[], [sys.executable, "-c", AT_A_TERMINAL]], ids=["piped", "at a terminal"])
def test_i1_killed_exec_ends_all_descendants(shared, terminal):
    """A shell that reads its input, a child of it, and a daemon that has left both its parent and its session."""
    script = "trap '' HUP TERM; read word; sleep 99 & echo $word $$ $! $(setsid sleep 99 >&- & echo $!); wait"
    line = [*terminal, *GARBAGETRUCK, "lease", "exec", "killed", "--ttl", "60s", "--", "sh", "-c", script]
    with psutil.Popen(line, env=environment(shared), stdin=subprocess.PIPE, stdout=subprocess.PIPE) as started:
        started.stdin.write(b"typed\n")
        started.stdin.flush()
        said = next(each for each in started.stdout if each.startswith(b"typed "))
        shell, child, daemon = (psutil.Process(int(pid)) for pid in said.split()[1:])
        (started.children()[0] if terminal else started).kill()
        try:
            until(lambda: not any(map(runs, (shell, child, daemon))), 20.0)
        finally:
            for left in filter(runs, (shell, child, daemon)):
                left.kill()


def test_similar_resource_name_is_refused_or_warned(shared, caplog):
    leader = asyncio.run(shared.leader())  # a follower looks for such a name in its own state, which may lag
    run = Line(shared, only=leader)
    with (
        garbagetruck.connect_sync(shared.nodes[leader].api, timeout=30.0) as truck,
        truck.session(holder="reads", ttl=60.0) as session,
    ):
        truck.acquire("read/a", holder="writes", ttl=60.0)
        assert session.acquire("read/a", existing=True).similar_resource == ""
        with pytest.raises(ResourceNotFound):
            truck.acquire("read/A", holder="reads", ttl=60.0, existing=True)
        with pytest.raises(ResourceNotFound), session.lease("read/A", existing=True):
            pass
        batch = [garbagetruck.LeaseRequest(resource="read/A", holder="reads", ttl=60.0, existing=True)]
        assert isinstance(truck.acquire_many(batch)[0], ResourceNotFound)
        run("lease acquire read/A --ttl 1m --existing", exits=Exit.NOT_FOUND)
        run("lease exec read/A --ttl 1m --existing -- true", exits=Exit.NOT_FOUND)
        assert session.acquire("read/A").similar_resource == "read/a"
        assert "does not protect 'read/a'" in caplog.text
    run("lease acquire read/b --ttl 1m")
    assert run("lease exec read/b/ --ttl 1m -- true")[1].count("does not protect 'read/b'") == 1


@pytest.mark.parametrize(
    ("line", "waiting", "due"),
    [
        ("lease release {alone} {inside}", ["inside"], ["alone"]),
        ("lease release {alone} {inside} --request-id {holder}", ["inside"], []),
        ("lease release {alone} --on-behalf", ["alone"], []),
        ("lease release {inside} --own", [], ["inside"]),
        ("lease release --holder {holder}", ["alone", "inside"], []),
        ("lease release --holder {holder} --own", [], ["alone", "inside"]),
        ("session close {session} --yes", ["inside"], []),
        ("session close {session} --yes --own", [], ["inside"]),
        (None, [], ["inside"]),
    ],
)
def test_i1_release_on_behalf_delays_cleanup(shared, line, waiting, due):
    holder = uuid.uuid4().hex
    with garbagetruck.connect_sync(shared.endpoints, timeout=30.0) as truck:

        def take(name, **more):
            cleanup = garbagetruck.Cleanup("file", path=holder + name)
            return truck.acquire(holder + name, holder=holder, cleanup=cleanup, grace=100.0, **more).id

        def waits(name):
            until(lambda: truck.resources.get(holder + name).state == "orphaned")
            resource = truck.resources.get(holder + name)
            return resource.due_ms - resource.orphaned_ms > 200_000

        with truck.session(holder=holder, ttl=300.0) as session:
            ids = {"alone": take("alone", ttl=300.0), "inside": take("inside", session_id=session.id)}
            if line:
                # With more endpoints a slow call is soon repeated, and the repetition finds nothing to release.
                one = f"--endpoints={shared.endpoints.partition(',')[0]}"
                _, told = Line(shared)(line.format(holder=holder, session=session.id, **ids), one)
                assert ("the rest of its TTL" in told) == bool(waiting)
        assert list(filter(waits, waiting + due)) == waiting
