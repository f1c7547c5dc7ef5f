"""What cleans: the recorder, a test's function, or a real handler."""

import asyncio
import sqlite3

import pytest

import garbagetruck
from garbagetruck.testing import Attempt, ClusterError


def orphan(truck, name, cleanup, **more):
    truck.release(truck.acquire(name, ttl=30, cleanup=cleanup), **more)


def test_any_handler_is_recorded(cluster, truck):
    orphan(truck, "a", [garbagetruck.Cleanup("rows", id="7"), garbagetruck.Cleanup("s3", bucket="b", key="/a//../b")])
    orphan(truck, "b", garbagetruck.Cleanup("noop"))
    cluster.advance("2s")
    assert sorted(cluster.cleaned) == ["a", "b"]
    assert [each for each in cluster.cleanups if each.resource == "a"] == [
        Attempt("default", "a", "rows", {"id": "7"}),
        Attempt("default", "a", "s3", {"bucket": "b", "key": "/a//../b"}),
    ]


def test_recorded_targets_conflict_like_real_ones(truck):
    truck.acquire("a", ttl=30, cleanup=garbagetruck.Cleanup("s3", bucket="b", key="uploads/1"))
    with pytest.raises(garbagetruck.TargetInUse):
        truck.acquire("b", ttl=30, cleanup=garbagetruck.Cleanup("s3", bucket="b", key="uploads/1"))
    with pytest.raises(garbagetruck.TargetOverlaps):
        truck.acquire("c", ttl=30, cleanup=garbagetruck.Cleanup("s3", bucket="b", prefix="uploads/"))
    truck.acquire("d", ttl=30, cleanup=garbagetruck.Cleanup("s3", bucket="other", key="uploads/1"))


def test_keep_survives_reacquire_and_release(cluster, truck):
    orphan(truck, "a", "blobs:path=a", keep_resource=True)
    orphan(truck, "a", "blobs:path=a")
    cluster.advance("1d")
    assert cluster.cleanups == []


def test_function_runs_on_the_thread_of_the_test(cluster, truck):
    database = sqlite3.connect(":memory:")  # refuses every other thread
    database.execute("CREATE TABLE rows AS SELECT '7' AS id")
    orphan(truck, "a", "rows:id=7")
    cluster.handle("rows", lambda task: database.execute("DELETE FROM rows WHERE id = :id", task.parameters).rowcount)
    cluster.advance("2s")
    assert (cluster.cleaned, database.execute("SELECT * FROM rows").fetchall()) == (["a"], [])
    database.close()


@pytest.mark.parametrize(("result", "cleaned"), [(768, []), (object(), []), ("a popped value", ["a"])])
def test_i13_only_documented_results_count(cluster, truck, result, cleaned):
    cluster.handle("rows", lambda task: result, attempts=1)
    orphan(truck, "a", "rows:id=7")
    cluster.advance("2s")
    assert cluster.cleaned == cleaned


async def test_async_function_runs_on_the_loop_of_the_test(cluster, truck):
    loops = []

    async def delete(task):
        loops.append(asyncio.get_running_loop())

    cluster.handle("blobs", delete)
    orphan(truck, "a", "blobs:path=a")
    await cluster.advance_async("2s")
    assert loops == [asyncio.get_running_loop()]
    orphan(truck, "b", "blobs:path=b")
    cluster.advance("2s")
    assert (cluster.cleaned, len(loops)) == (["a", "b"], 2)


def test_exception_is_retried(cluster, truck):
    def delete(task):
        if task.attempt < 3:
            raise OSError("the store is down")

    cluster.handle("blobs", delete)
    orphan(truck, "a", "blobs:path=a")
    cluster.advance("1h")
    assert (cluster.cleaned, len(cluster.cleanups)) == (["a"], 3)


def test_lasting_failure_ends_as_dead_letter(cluster, truck):
    cluster.handle("blobs", lambda task: task.failed("no"), attempts=12)
    orphan(truck, "a", "blobs:path=a")
    cluster.advance("30d")
    assert (cluster.cleaned, truck.resources.get("a").state) == ([], "dead_letter")


def test_assertion_in_function_fails_the_test(cluster, truck):
    def delete(task):
        assert task.path == "other"

    cluster.handle("blobs", delete)
    orphan(truck, "a", "blobs:path=a")
    with pytest.raises(AssertionError, match="other"):
        cluster.advance("1h")
    assert cluster.cleaned == []


def test_function_can_keep(cluster, truck):
    cluster.handle("rows", lambda task: task.keep("confirmed"), may_keep=True)
    orphan(truck, "a", ["rows:id=7", "blobs:path=a"])
    cluster.advance("1h")
    assert (cluster.cleaned, [each.handler for each in cluster.cleanups]) == ([], ["rows"])
    assert truck.acquire("a", ttl=5, existing=True).kept


def test_function_cannot_advance(cluster, truck, caplog):
    cluster.handle("blobs", lambda task: cluster.advance("1s"), attempts=1)
    orphan(truck, "a", "blobs:path=a")
    cluster.advance("1h")
    assert "has not returned yet" in caplog.text


def test_real_file_handler_deletes(cluster, truck, tmp_path):
    cluster.handle("uploads", kind="file", roots=[tmp_path])
    truck.acquire("a", ttl="1h", cleanup="uploads:path=a.jpg")
    (tmp_path / "a.jpg").write_text("picture")
    cluster.advance("59m")
    assert (tmp_path / "a.jpg").exists()
    cluster.advance("2m")
    assert (cluster.cleaned, (tmp_path / "a.jpg").exists()) == (["a"], False)
    with pytest.raises(garbagetruck.InvalidArgument):
        truck.acquire("b", ttl=5, cleanup="uploads:path=../outside")


def test_handlers_file_with_one_replaced(cluster, truck, tmp_path, monkeypatch):
    (tmp_path / "files").mkdir()
    (tmp_path / "files/a").touch()
    (tmp_path / "handlers.toml").write_text(
        f'[handlers.file]\nroots = ["{tmp_path}/files"]\n[handlers.carts]\nkind = "worker"\n'
    )
    monkeypatch.chdir(tmp_path)
    cluster.load_handlers("handlers.toml")
    cluster.handle("carts", lambda task: None)
    orphan(truck, "a", ["carts:path=a", "file:path=a"])
    cluster.advance("2s")
    assert (cluster.cleaned, (tmp_path / "files/a").exists()) == (["a"], False)


@pytest.mark.parametrize(
    ("function", "options", "told"),
    [
        (None, {"kind": "fiel"}, "'fiel' is not known"),
        (None, {"kind": "file", "roots": ["/no/such/folder"]}, "/no/such/folder"),
        (print, {"roots": []}, "roots"),
        (print, {"attempts": 0}, "attempts"),
        (print, {"kind": "file"}, "either"),
        ("file", {}, "either"),
    ],
)
def test_bad_handler_is_refused_and_changes_nothing(cluster, truck, function, options, told):
    with pytest.raises(ClusterError, match=told):
        cluster.handle("blobs", function, **options)
    orphan(truck, "a", "blobs:path=a")
    cluster.advance("2s")
    assert cluster.cleaned == ["a"]


def test_real_handler_after_its_first_lease_is_refused(cluster, truck, tmp_path):
    orphan(truck, "a", "uploads:path=a")
    with pytest.raises(ClusterError, match="before the first lease"):
        cluster.handle("uploads", kind="file", roots=[tmp_path])
