"""A root whose file system does not answer, as a network share whose server is gone: it holds up itself alone."""

import asyncio
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from garbagetruck.cluster.handlers.blocking import HOPS_MAX
from garbagetruck.cluster.handlers.file import handler, make_file_handler_factory, removal
from garbagetruck.cluster.handlers.file.fence import Fence
from garbagetruck.cluster.handlers.file.paths import Place
from garbagetruck.cluster.handlers.file.removal import observe
from garbagetruck.cluster.handlers.file.walk import Folders, empty_tree
from garbagetruck.cluster.handlers.interface import ABSENT
from garbagetruck.cluster.handlers.observations import Observation
from garbagetruck.cluster.node.lifecycle import BLOCKING_THREADS
from tests.integration.cleanup.calls import DELETED, clean

PATIENCE_S = 20
CALLS = 300
"""More than all threads take at once."""


@pytest.fixture
def answers() -> Iterator[threading.Event]:
    """Set when what hangs goes on."""
    event = threading.Event()
    yield event
    event.set()


@asynccontextmanager
async def threads_of_a_node[ResultT]() -> AsyncIterator[Callable[[Callable[[], ResultT]], asyncio.Future[ResultT]]]:
    pool, loop = ThreadPoolExecutor(BLOCKING_THREADS), asyncio.get_running_loop()
    try:
        yield lambda call: loop.run_in_executor(pool, call)
    finally:
        pool.shutdown(wait=False)


@pytest.mark.parametrize("directories", [False, True])
async def test_i4_hanging_root_delays_no_other_root(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, answers: threading.Event, *, directories: bool
) -> None:
    def look(place: Place, folders: Folders, device: int, *, directories: bool) -> Observation:
        if place.root.name == "share":
            answers.wait(3 * PATIENCE_S)
        return observe(place, folders, device, directories=directories)

    monkeypatch.setattr(handler, "observe", look)
    for name in ("share", "disk", "other"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "42").write_text("an image")
    async with threads_of_a_node() as run_blocking:
        make = make_file_handler_factory(run_blocking)
        roots = [str(tmp_path / "disk"), str(tmp_path / "share")]
        both = make({"roots": roots, "directories": directories, "trash": "0s"}, "both")
        other = make({"roots": [str(tmp_path / "other")], "trash": "0s"}, "other")
        await both.start()
        await other.start()
        given_up = [asyncio.create_task(both.observe({"root": "share", "path": "42"})) for _ in range(CALLS)]
        await asyncio.wait(given_up, timeout=0.2)
        async with asyncio.timeout(PATIENCE_S):
            assert await clean(other, "42") == DELETED
            assert await clean(both, "42") == DELETED
        answers.set()
        await asyncio.gather(*given_up)
        await both.stop()
        await other.stop()


async def test_i4_large_removals_do_not_block_observe(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, answers: threading.Event
) -> None:
    """Else each look would be given up, and use up an attempt, until all that is on the root is a dead letter."""

    def empty_slowly(*tree: Any, **how: Any) -> None:
        emptying.release()
        answers.wait(3 * PATIENCE_S)
        empty_tree(*tree, **how)

    emptying = threading.Semaphore(0)
    monkeypatch.setattr(removal, "empty_tree", empty_slowly)
    for number in range(HOPS_MAX):
        (tmp_path / f"large-{number}" / "part").mkdir(parents=True)
    async with threads_of_a_node() as run_blocking:
        files = make_file_handler_factory(run_blocking)(
            {"roots": [str(tmp_path)], "directories": True, "trash": "0s"}, "files"
        )
        await files.start()
        removing = [asyncio.create_task(clean(files, f"large-{each}", generation=each + 1)) for each in range(HOPS_MAX)]
        for _ in removing:
            assert await run_blocking(lambda: emptying.acquire(timeout=PATIENCE_S))
        async with asyncio.timeout(PATIENCE_S):
            assert await files.observe({"path": "small"}) == ABSENT
        answers.set()
        assert await asyncio.gather(*removing) == [DELETED] * HOPS_MAX
        await files.stop()


@pytest.mark.long
async def test_hanging_root_does_not_block_shutdown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, answers: threading.Event
) -> None:
    (tmp_path / "42").write_text("an image")
    monkeypatch.setattr(Fence, "close", lambda self: answers.wait(3 * PATIENCE_S))
    async with threads_of_a_node() as run_blocking:
        share = make_file_handler_factory(run_blocking)({"roots": [str(tmp_path)]}, "share")
        await share.start()
        assert (await clean(share, "42")).trash_until_s
        async with asyncio.timeout(PATIENCE_S):
            await share.stop()
