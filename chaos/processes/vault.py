"""The vault: a test store that enforces fencing tokens. Each object has the token of the lease that wrote it.

Puts and deletes are atomic across processes, under one file lock. A log records the result of each delete request, in
order. A gate blocks a handler at a chosen point of a cleanup, so that a scenario can suspend or kill the handler's node
exactly there.
"""

import fcntl
import json
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from enum import StrEnum
from pathlib import Path

GATE_S_MAX = 120.0
"""The longest time for which a test may hold up a handler at a gate (a pause point), so that none waits forever."""
POLL_S = 0.01


class Point(StrEnum):
    """A point in a cleanup at which a test can make the handler wait."""

    CLAIMED = "claimed"
    """The claim is committed, but the object is not deleted yet."""
    DELETED = "deleted"
    """The object is deleted, but the handler has not reported that yet."""


class Decision(StrEnum):
    """The result of a delete request."""

    DELETED = "deleted"
    FENCED = "fenced"
    """The request was rejected, because the object's token is at least as high as the request's."""
    ABSENT = "absent"


@dataclass(frozen=True, slots=True)
class Deletion:
    """A log record of one delete request and its result."""

    key: str
    pid: int
    token: int
    decision: Decision


class Vault:
    """A store in one folder that enforces fencing tokens.

    All methods make blocking system calls, and `pass_gate` also blocks while its gate is closed.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def create_folder(self) -> None:
        self._folder.mkdir(exist_ok=True)

    # -- the store ----------------------------------------------------------------------------------------------

    def put(self, key: str, token: int) -> bool:
        """Write an object with this token. Return False instead if the object exists with an equal or higher token."""
        with self._hold_lock():
            if (self._read_token(key) or 0) >= token:
                return False
            self._object_path(key).write_text(str(token), encoding="utf-8")
            return True

    def delete(self, key: str, token: int) -> Decision:
        """Delete the object if its token is lower than `token`. Log the result and return it."""
        with self._hold_lock():
            found = self._read_token(key)
            if found is None:
                decision = Decision.ABSENT
            elif found >= token:
                decision = Decision.FENCED
            else:
                self._object_path(key).unlink()
                decision = Decision.DELETED
            with (self._folder / "log").open("a", encoding="utf-8") as log:
                log.write(json.dumps(asdict(Deletion(key, os.getpid(), token, decision))) + "\n")
            return decision

    def read_object_token(self, key: str) -> int | None:
        """Return the object's token, or None if there is no object."""
        with self._hold_lock():
            return self._read_token(key)

    def list_delete_requests(self, key: str) -> list[Deletion]:
        """Return the logged delete requests for one key, oldest first."""
        with self._hold_lock():
            path = self._folder / "log"
            lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
        records = [json.loads(line) for line in lines]
        return [Deletion(**{**each, "decision": Decision(each["decision"])}) for each in records if each["key"] == key]

    # -- gates --------------------------------------------------------------------------------------------------

    def close_gate(self, point: Point, key: str) -> None:
        """Make any handler wait at `point` in the cleanup of `key`, until `open_gate` or for at most `GATE_S_MAX`."""
        self._gate_path(point, key).touch()

    def open_gate(self, point: Point, key: str) -> None:
        """Let a handler continue that is waiting at `point` in the cleanup of `key`."""
        self._gate_path(point, key).unlink(missing_ok=True)

    def pid_at_gate(self, point: Point, key: str) -> int | None:
        """Return the pid of the process that last waited at `point` in the cleanup of `key`, or None if none has."""
        try:
            return int(self._waiter_path(point, key).read_text(encoding="utf-8"))
        except FileNotFoundError, ValueError:
            return None

    def pass_gate(self, point: Point, key: str) -> None:
        """Block a handler for as long as the test wants the cleanup of `key` to pause at `point`.

        The handler calls this itself, and waits for at most `GATE_S_MAX`.
        """
        if not self._gate_path(point, key).exists():
            return
        self._waiter_path(point, key).write_text(str(os.getpid()), encoding="utf-8")
        until_s = time.monotonic() + GATE_S_MAX
        while self._gate_path(point, key).exists() and time.monotonic() < until_s:
            time.sleep(POLL_S)

    def _gate_path(self, point: Point, key: str) -> Path:
        return self._folder / f"gate-{point}-{key}"

    def _waiter_path(self, point: Point, key: str) -> Path:
        return self._folder / f"waits-{point}-{key}"

    def _object_path(self, key: str) -> Path:
        return self._folder / f"object-{key}"

    def _read_token(self, key: str) -> int | None:
        try:
            return int(self._object_path(key).read_text(encoding="utf-8"))
        except FileNotFoundError:
            return None

    @contextmanager
    def _hold_lock(self) -> Iterator[None]:
        with (self._folder / "lock").open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            yield
