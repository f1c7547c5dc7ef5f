"""`make demo` finishes and leaves nothing behind, and its counts would not hide a failure."""

import json
import os
import signal
import sqlite3
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from pathlib import Path

import msgspec
import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer

from examples.upload_workflow.harness.customers import SIDE_PIXELS, paint
from examples.upload_workflow.harness.observations import DATABASE, STORE, Observations, Picture
from examples.upload_workflow.harness.scenario import OBSERVATIONS
from examples.upload_workflow.harness.verdict import judge
from examples.upload_workflow.index_service import IndexService, open_database
from examples.upload_workflow.pictures import GRACE_S, image, row
from examples.upload_workflow.png import SHRINK, decode, shrink
from tests.cluster_fixtures.local import processes_of

Index = TestClient[web.Request, web.Application]

ROOT = Path(__file__).resolve().parents[2]
IMAGES = 24
DEMO_S_MAX = 110.0
SECRET = "Bearer test"
END_S = 100.0
"""When the last lease on each orphan ended, in the made-up observations."""


# -- real runs of the demo --------------------------------------------------------------------------------------------


def start_demo(*arguments: str, scratch: Path) -> subprocess.Popen[str]:
    scratch.mkdir()
    return subprocess.Popen(
        [sys.executable, "-m", "examples.upload_workflow", "--images", str(IMAGES), *arguments],
        cwd=ROOT,
        env={**os.environ, "TMPDIR": str(scratch)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def test_i1_i4_demo_reclaims_exactly_the_orphans(tmp_path: Path) -> None:
    folder = tmp_path / "kept"
    demo = start_demo("--keep", str(folder), scratch=tmp_path / "scratch")
    out, told = demo.communicate(timeout=DEMO_S_MAX)
    print(told)
    assert demo.returncode == 0
    assert processes_of(folder) == []
    [line] = out.splitlines()
    said = json.loads(line)
    assert set(said) == {
        "resources",
        "orphans",
        "reclaimed",
        "in_use",
        "in_use_deleted",
        "leader_killed",
        "failover_ms",
        "reclaim_lateness_ms_p99",
    }
    assert said["resources"] == 3 * IMAGES - IMAGES // 8, "image, row and thumbnail; a draft has no thumbnail"
    assert said["orphans"] == said["reclaimed"] > 0
    assert said["in_use"] == said["resources"] - said["orphans"] > 0
    assert said["in_use_deleted"] == 0
    assert said["leader_killed"] is True
    seen = msgspec.json.decode((folder / OBSERVATIONS).read_bytes(), type=Observations)
    assert judge(seen, folder).line() == line
    assert judge(seen, folder).pairs == IMAGES


def read_until(demo: subprocess.Popen[str], words: str) -> None:
    assert any(words in line for line in demo.stderr)


@pytest.mark.long
def test_interrupted_demo_leaves_nothing(tmp_path: Path) -> None:
    scratch = tmp_path / "scratch"
    demo = start_demo(scratch=scratch)
    read_until(demo, "makes thumbnails")
    assert len(processes_of(scratch)) >= 4, "three nodes and their supervisor"
    started = Path(f"/proc/{demo.pid}/task/{demo.pid}/children").read_text().split()
    assert len(started) == 4, "the supervisor and three services"
    demo.send_signal(signal.SIGTERM)
    demo.send_signal(signal.SIGINT)  # a second signal must not interrupt the shutdown
    out, told = demo.communicate(timeout=DEMO_S_MAX)
    print(told)
    assert (demo.returncode, out) == (130, "")
    assert processes_of(scratch) == []
    assert not any(Path("/proc", pid).exists() for pid in started)
    assert list(scratch.iterdir()) == []


# -- the verdict on made-up observations ------------------------------------------------------------------------------

DUE_S = END_S + GRACE_S


def put(folder: Path, name: str) -> None:
    (folder / STORE / "images").mkdir(parents=True, exist_ok=True)
    (folder / STORE / image(name)).write_bytes(b"a picture")
    with closing(open_database(folder / DATABASE)) as database, database:
        database.execute("INSERT INTO rows VALUES (?, ?, 1)", (row(name), image(name)))


@pytest.fixture
def seen(tmp_path: Path) -> Observations:
    """A run that went well. The files and rows that stay are in `tmp_path`."""
    put(tmp_path, "published")
    put(tmp_path, "draft")
    states = {
        "published": {"holder": "killed", "publishing": True, "published": True},
        "draft": {},
        "discarded": {"discarded_s": END_S},
        "abandoned": {"holder": "killed"},
    }
    pictures = [Picture(name, [row(name), image(name)], **state) for name, state in states.items()]
    orphans = [thing for picture in pictures[2:] for thing in picture.things]
    deleted_s = {thing: DUE_S + 0.1 * position for position, thing in enumerate(orphans)}
    return Observations(pictures, killed={"killed": END_S}, deleted_s=deleted_s, failover_ms=750)


def test_good_run_passes(seen: Observations, tmp_path: Path) -> None:
    verdict = judge(seen, tmp_path)
    assert verdict.reasons == []
    assert json.loads(verdict.line()) == {
        "resources": 8,
        "orphans": 4,
        "reclaimed": 4,
        "in_use": 4,
        "in_use_deleted": 0,
        "leader_killed": True,
        "failover_ms": 750,
        "reclaim_lateness_ms_p99": 300,
    }


@pytest.mark.parametrize("name", ["published", "draft"])
def test_i1_missing_file_in_use_fails(seen: Observations, tmp_path: Path, name: str) -> None:
    (tmp_path / STORE / image(name)).unlink()
    verdict = judge(seen, tmp_path)
    assert verdict.in_use_deleted == 1
    assert verdict.reasons == [
        f"{image(name)} is in use, and was deleted",
        f"only one of {image(name)} and {row(name)} is left",
    ]


@pytest.mark.parametrize(
    ("thing", "deleted_s", "in_use_deleted", "reason"),
    [
        ("rows/draft", 60.0, 1, "rows/draft is in use, and was deleted"),
        ("rows/discarded", END_S - 0.5, 1, "rows/discarded was deleted 500 ms before its last lease ended"),
        ("rows/abandoned", END_S - 0.5, 1, "rows/abandoned was deleted 500 ms before its last lease ended"),
        ("rows/abandoned", DUE_S - 0.5, 0, "rows/abandoned was deleted 500 ms before its grace was over"),
        ("rows/abandoned", DUE_S + 1, 0, "images/abandoned.png was deleted while rows/abandoned still named it"),
    ],
)
def test_i1_deletion_at_the_wrong_time_fails(
    seen: Observations, tmp_path: Path, thing: str, deleted_s: float, in_use_deleted: int, reason: str
) -> None:
    seen.deleted_s[thing] = deleted_s
    verdict = judge(seen, tmp_path)
    assert (verdict.in_use_deleted, verdict.reasons) == (in_use_deleted, [reason])


def test_i4_remaining_orphan_fails(seen: Observations, tmp_path: Path) -> None:
    put(tmp_path, "abandoned")
    verdict = judge(seen, tmp_path)
    assert (verdict.orphans, verdict.reclaimed, verdict.reasons) == (4, 2, ["2 orphans are still there"])


def test_file_that_was_only_renamed_fails(seen: Observations, tmp_path: Path) -> None:
    (tmp_path / STORE / "images" / ".garbagetruck-1234").write_bytes(b"a tombstone")
    (tmp_path / STORE / ".garbagetruck-fence-1234").write_bytes(b"the handler's lock")
    assert judge(seen, tmp_path).reasons == [".garbagetruck-1234 was renamed but not deleted"]


def test_unknown_file_fails(seen: Observations, tmp_path: Path) -> None:
    (tmp_path / STORE / "images" / "stray.png").write_bytes(b"")
    assert judge(seen, tmp_path).reasons == ["no customer created images/stray.png"]


def test_run_with_ineffective_faults_fails(seen: Observations, tmp_path: Path) -> None:
    seen.pictures.pop()
    seen.failover_ms = None
    assert judge(seen, tmp_path).reasons == ["no killed service left an orphan", "no leader was killed"]


@pytest.mark.parametrize("kept", [True, False])
def test_interrupted_publish_allows_either_outcome(seen: Observations, tmp_path: Path, *, kept: bool) -> None:
    things = [row("unsure"), image("unsure")]
    seen.pictures.append(Picture("unsure", things, "killed", publishing=True, interrupted=True))
    if kept:
        put(tmp_path, "unsure")
    else:
        seen.deleted_s |= dict.fromkeys(things, DUE_S)
    verdict = judge(seen, tmp_path)
    assert (verdict.reasons, verdict.in_use) == ([], 6 if kept else 4)


# -- the services' own parts ------------------------------------------------------------------------------------------


def test_services_import_nothing_from_the_harness() -> None:
    sources = [path for path in (ROOT / "examples/upload_workflow").glob("*.py") if not path.name.startswith("_")]
    assert sources
    assert [path.name for path in sources if "harness" in path.read_text()] == []


def test_thumbnail_is_made_from_the_picture() -> None:
    small = decode(shrink(paint(7)))
    assert (len(small), len(small[0])) == (SIDE_PIXELS // SHRINK, 3 * SIDE_PIXELS // SHRINK)
    assert small[1][3:6] == decode(paint(7))[SHRINK][3 * SHRINK :][:3]
    assert shrink(paint(7)) != shrink(paint(8))


@pytest.fixture
def database(tmp_path: Path) -> Iterator[sqlite3.Connection]:
    with closing(open_database(tmp_path / DATABASE)) as opened:
        yield opened


@pytest.fixture
async def index(database: sqlite3.Connection) -> AsyncIterator[Index]:
    async with TestClient(TestServer(IndexService(database, SECRET).application())) as client:
        yield client


def asking(token: int, key: str = "k") -> dict[str, str]:
    return {"Authorization": SECRET, "Idempotency-Key": key, "GarbageTruck-Fencing-Token": str(token)}


async def write(index: Index, token: int) -> int:
    answer = await index.put("/rows/1", json={"image": "images/1", "fencing_token": token})
    return answer.status


def rows(database: sqlite3.Connection) -> list[tuple[str, int]]:
    return database.execute("SELECT name, fencing_token FROM rows").fetchall()


async def test_i5_deposed_leaders_late_delete_is_refused(
    index: Index,
    database: sqlite3.Connection,
) -> None:
    assert await write(index, 10) == 204
    for token in (9, 10):
        assert (await index.delete("/cleanups/rows/1", headers=asking(token))).status == 412
    assert rows(database) == [("rows/1", 10)]
    assert await write(index, 9) == 412, "nor does a writer with an older lease overwrite it"
    assert (await index.delete("/cleanups/rows/1", headers=asking(11))).status == 204
    assert rows(database) == []


async def test_i6_repeated_delete_gets_the_first_answer(
    index: Index,
    database: sqlite3.Connection,
) -> None:
    await write(index, 10)
    assert (await index.delete("/cleanups/rows/1", headers=asking(11))).status == 204
    await write(index, 12)
    assert (await index.delete("/cleanups/rows/1", headers=asking(13))).status == 204
    assert rows(database) == [("rows/1", 12)]
    assert (await index.delete("/cleanups/rows/1", headers=asking(14, "another"))).status == 204
    assert (await index.delete("/cleanups/rows/1", headers=asking(15, "one more"))).status == 404, "already gone"


async def test_only_the_cluster_may_delete(
    index: Index,
    database: sqlite3.Connection,
) -> None:
    await write(index, 10)
    assert (await index.delete("/cleanups/rows/1", headers={**asking(11), "Authorization": "x"})).status == 401
    assert (await index.delete("/cleanups/rows/1", headers={"Authorization": SECRET})).status == 400
    assert rows(database) == [("rows/1", 10)]
