"""Runs the examples of the workers' manual and of examples/workers, against Redis, SQLite and real nodes."""

import re
import sqlite3
import subprocess
import sys
import threading
from contextlib import closing, contextmanager
from types import SimpleNamespace

import pytest
import redis

import garbagetruck
from garbagetruck.client import CleanupOutcome, ResourceState
from tests.architecture.checkout import ROOT
from tests.cluster_fixtures.pages import Reader, blocks
from tests.programs import program
from tests.support.waiting import until

MANUAL = "docs/guides/workers.md"
EXAMPLES = ROOT / "examples/workers"


def snippet(heading, language="python"):
    section = (ROOT / MANUAL).read_text(encoding="utf-8").partition(f"# {heading}\n")[2]
    return re.search(rf"```{language}\n(.*?)```", section, re.DOTALL)[1]


@contextmanager
def running(*command, **options):
    with subprocess.Popen(command, **options) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.fixture
def truck(shared):
    """No worker of an earlier test takes its cleanups."""
    with garbagetruck.connect_sync(shared.endpoints, timeout=30) as operator:
        until(lambda: not any(each.worker_count for each in operator.handlers()))
        yield operator


@pytest.fixture
def redis_socket(tmp_path_factory):
    path = tmp_path_factory.mktemp("redis") / "socket"  # the path of a Unix socket has to be short
    flags = ["--port", "0", "--unixsocket", path, "--save", "", "--dir", path.parent]
    with running(program("redis-server"), *flags, stdout=subprocess.DEVNULL):
        until(path.exists)
        yield path


def reader_of(shared, folder, redis_socket):
    reader = Reader.of(shared, folder)
    reader.replace |= {
        "redis-cli ": f"{program('redis-cli')} -s {redis_socket} ",
        "redis://localhost:6379": f"unix://{redis_socket}",
        "sleep 1;": "sleep 0.1;",
    }
    return reader


def outcome_of(truck, resource):
    return until(lambda: (found := truck.resources.get(resource)).state is ResourceState.CLEANED and found).outcome


def orphan(truck, name):
    truck.release(truck.acquire(name, ttl="1h", grace=0, cleanup=f"worker:path={name}"))


@pytest.mark.long
def test_ten_line_redis_worker_deletes_key(shared, truck, tmp_path, redis_socket):
    worker, (block,) = snippet("A Redis key"), blocks(MANUAL)
    assert len(worker.splitlines()) + len(block.commands) <= 10
    assert block.commands[0] == "pip install redis"
    (tmp_path / "worker.py").write_text(worker.replace("Redis()", f"Redis(unix_socket_path='{redis_socket}')"))
    reader_of(shared, tmp_path, redis_socket).run(*block.commands[1:], "kill $(jobs -pr); wait")
    assert outcome_of(truck, "cart") is CleanupOutcome.DELETED
    with redis.Redis(unix_socket_path=str(redis_socket)) as store:
        assert store.keys() == []
    truck.release(truck.acquire("cart", ttl="1h"))  # under `up`, a success leaves no embargo


@pytest.mark.long
def test_redis_example_deletes_key(shared, truck, redis_socket):
    (block,) = blocks("examples/workers/README.md")
    reader_of(shared, EXAMPLES, redis_socket).run(*block.commands)
    assert outcome_of(truck, "cart-7f3a") is CleanupOutcome.DELETED


@pytest.mark.long
def test_sqlite_example_spares_recreated_row(shared, truck, tmp_path):
    example, name = EXAMPLES / "sqlite_row.py", "a'; DROP TABLE drafts; --"
    command = [sys.executable, example, "worker", tmp_path / "drafts.db"]
    with closing(sqlite3.connect(tmp_path / "drafts.db", isolation_level=None, timeout=30)) as database:
        database.execute(re.search("CREATE TABLE.*", example.read_text(encoding="utf-8"))[0])
        database.execute("INSERT INTO drafts (name) VALUES (?), ('other')", [name])
        with running(*command, env={"GARBAGETRUCK_ENDPOINTS": shared.endpoints}) as worker:
            orphan(truck, name)
            assert outcome_of(truck, name) is CleanupOutcome.DELETED
            assert database.execute("SELECT name FROM drafts").fetchall() == [("other",)]

            database.execute("INSERT INTO drafts (name, body) VALUES (?, 'old')", [name])
            database.execute("BEGIN IMMEDIATE")  # the worker can observe, but its DELETE has to wait
            orphan(truck, name)  # there is no embargo
            until(lambda: truck.resources.get(name).state is ResourceState.CLAIMED)
            database.execute("REPLACE INTO drafts (name, body) VALUES (?, 'new')", [name])
            database.execute("COMMIT")
            assert outcome_of(truck, name) is CleanupOutcome.ALREADY_GONE
            assert database.execute("SELECT body FROM drafts WHERE name = ?", [name]).fetchall() == [("new",)]
            worker.terminate()
            worker.wait()


@contextmanager
def working_beside(shared, function, handler="worker", **options):
    """Yield a client whose worker runs on a thread."""
    ready = threading.Event()
    with garbagetruck.connect_sync(shared.endpoints, timeout=30) as truck:
        thread = threading.Thread(target=truck.work, args=[handler, function], kwargs=options | {"on_ready": ready.set})
        thread.start()
        assert ready.wait(60)
        yield truck
    thread.join()


@pytest.mark.long
def test_observed_id_example_deletes_only_that_id(shared, truck):
    deleted, given = [], {}
    drafts = SimpleNamespace(id_of={"draft": 7}.get, delete_by_id=deleted.append)
    recorder = SimpleNamespace(work=lambda _, function, **options: given.update(options, function=function))
    exec(snippet("Deleting by an observed id"), {"drafts": drafts, "truck": recorder})
    with working_beside(shared, **given) as same:
        for name, outcome in ("draft", CleanupOutcome.DELETED), ("no-draft", CleanupOutcome.ALREADY_GONE):
            orphan(same, name)
            assert outcome_of(truck, name) is outcome
    assert deleted == ["7"]


@pytest.mark.long
def test_the_manuals_long_teardown_ends_as_deleted(shared, truck):
    started = []
    names = {"stacks": SimpleNamespace(exists=lambda _: len(started) < 1, start_deleting=started.append)}
    exec(snippet("Long teardowns").replace("30s", "10ms"), names)
    with working_beside(shared, names["tear_down"]) as same:
        orphan(same, "stack")
        assert outcome_of(truck, "stack") is CleanupOutcome.DELETED
    assert started == ["stack"]


@pytest.mark.long
def test_per_host_example_reaches_its_worker(shared, truck, tmp_path):
    deleted, names = [], {"garbagetruck": garbagetruck}
    with working_beside(shared, lambda task: deleted.append(task.path), "host", root=tmp_path) as same:
        exec(snippet("Things on one host").replace("/var/scratch", str(tmp_path)), names)
        same.release(same.acquire("build", ttl="1h", grace=0, cleanup=names["cleanup"]))
        assert outcome_of(truck, "build") is CleanupOutcome.DELETED
    assert deleted == ["builds/42"]


def test_the_manuals_grants_are_valid(tmp_path):
    (tmp_path / "grants.toml").write_text(snippet("Grants", "toml"))
    assert "valid: 2 grants" in Reader(tmp_path, "").run("garbagetruck access check grants.toml --offline")
