"""Fatal errors that stop a node, and wrappers that make an exception in a callback or background task fatal.

Without the wrappers, asyncio would only log such an exception. `node/lifecycle.py` exits the process.

The message of a fatal error is the node's last log line. It states what is wrong, where, and what the operator should
do. It must not contain a secret. Only the text of an underlying error may contain client data.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any
from zlib import crc32

from garbagetruck.cluster.config.settings import SkippedEntry
from garbagetruck.cluster.machine.records.codec import FormatTooNew


class EntryTooNew(Exception):
    """The log has an entry in a newer format (a higher "feature level") than this node can read."""

    def __init__(self, index: int, error: FormatTooNew) -> None:
        super().__init__(
            f"entry {index} of the log is too new: {error}. The node exits without applying it. To go on, "
            f"{error.remedy}"
        )
        self.index = index


class EntryNotApplied(Exception):
    """The state machine failed to apply a log entry. This is a bug, and the message explains how to skip the entry."""

    def __init__(self, index: int, payload: bytes, error: BaseException) -> None:
        self.index = index
        self.skip = SkippedEntry(index, crc32(payload))
        super().__init__(
            f"entry {index} of the log cannot be applied: {type(error).__name__}: {error}. The node exits. If every"
            " node fails at this entry on each start, read docs/operations/node-failures.md, then set on all nodes"
            f' node.skip_entries = ["{self.skip}"]'
        )


class StateDiverged(Exception):
    """This node's state differs from that of most other nodes after they applied the same log entry (I3)."""

    def __init__(self, *, node_id: str, index: int, own: int, right: int, agreeing: tuple[str, ...]) -> None:
        super().__init__(
            f"the state of {node_id} after log entry {index} has the digest {own:016x}, but that of the other nodes"
            f" ({', '.join(agreeing)}) has {right:016x}, so this node cannot be trusted. It exits, and cleanups stay"
            " paused until you run `cleanup resume --all-namespaces`. Keep a copy of its data folder, and bring the"
            " node back with an empty one while the others are up"
        )
        self.index = index


class CopyServed(Exception):
    """Another process is running on a copy of this node's data folder.

    The two processes would vote and acknowledge entries independently under one node id (I2).
    """

    def __init__(self, seen: str) -> None:
        super().__init__(
            f"another process is running on a copy of this node's folder: {seen}. The two could cast conflicting"
            " votes. Stop both, and delete the copy; then take this node out of the cluster, and add a new one with an"
            " empty folder"
            " (docs/operations/machines.md)"
        )


OnFatal = Callable[[BaseException], None]
"""A callback that promptly exits the process with a failure status."""


def make_exceptions_fatal(callback: Callable[[], None], on_fatal: OnFatal) -> Callable[[], None]:
    """Wrap `callback` so that its exceptions are passed to `on_fatal`, and not just logged by asyncio."""

    def guarded_callback() -> None:
        try:
            callback()
        except Exception as error:  # noqa: BLE001 - any exception here is a bug, so the node must exit
            on_fatal(error)

    return guarded_callback


class Tasks:
    """A group of background tasks for one component of a node. An exception in any of the tasks stops the node."""

    def __init__(self, on_fatal: OnFatal) -> None:
        self._on_fatal = on_fatal
        self._running: dict[asyncio.Task[Any], None] = {}
        """The unfinished tasks. This is a dict and not a set, so that simulations cancel them in a repeatable order."""

    def __len__(self) -> int:
        return len(self._running)

    def start(self, coroutine: Coroutine[Any, Any, None], name: str) -> None:
        """Run the coroutine as a background task whose result nobody awaits."""
        _ = self.create(coroutine, name)

    def create[ResultT](self, coroutine: Coroutine[Any, Any, ResultT], name: str) -> asyncio.Task[ResultT]:
        """Run the coroutine as a background task, and return the task so that the caller can await its result."""
        task = asyncio.create_task(coroutine, name=name)
        self._running[task] = None
        task.add_done_callback(self._on_task_done)
        return task

    def cancel(self) -> None:
        for task in self._running:
            task.cancel()

    async def wait(self, timeout_s: float | None = None) -> None:
        if self._running:
            await asyncio.wait(self._running, timeout=timeout_s)

    async def stop(self) -> None:
        self.cancel()
        await self.wait()

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        del self._running[task]
        if not task.cancelled() and (error := task.exception()) is not None:
            self._on_fatal(error)
