"""Compares the log with what each root remembers of it, and stops the cleanups if a root knows more (I14, I18).

Invariants:

- A cleanup begins only soon after this leader has read the `Progress` of all its handler's roots.
- Only a leader judges, once a majority has confirmed it. So neither a lagging nor a deposed node raises an alarm.
- A conflict is recorded in the log, for the followers and for later leaders. It ends with a restore, or when an
  operator removes the file from the root and from each copy of it.
- A root that is ahead, or has passed to a later incarnation, shows that this log lacks writes. So every handler stops,
  and none begins while this leader has yet to look at a root, unless that look hangs.
- A root is read even if its handler cannot start, as when another root is missing. It is then written only if it
  is recorded, or is this incarnation's already.
- A root has one writer. Another incarnation takes it over only once that has stopped.
- A file from before this cluster's founding is no conflict, but makes its root *reused* (`machine/reused_roots.py`).
  The log records that before any cleanup begins. The root stays reused until an operator removes the file.

Must not know: how the file is read and written (`handlers/file/progress.py`).
"""

import asyncio
import contextlib
import secrets
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

import structlog

from garbagetruck.base.units import NS_PER_S
from garbagetruck.cluster.cleanup.registry import LOOK_S_MAX, HandlerRegistry
from garbagetruck.cluster.errors import OperatingError
from garbagetruck.cluster.handlers.blocking import RunBlocking
from garbagetruck.cluster.handlers.file.paths import SCHEME
from garbagetruck.cluster.handlers.file.progress import Progress, ProgressFile
from garbagetruck.cluster.handlers.file.walk import RootChangedError
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.model import Conflict, RootConflict, StoreRecord
from garbagetruck.cluster.machine.operations import NoteReusedRoot, NoteRootConflict
from garbagetruck.cluster.notices import reused_root_warning
from garbagetruck.cluster.replication.commit_queue import CommitQueue
from garbagetruck.cluster.replication.leadership import PROPOSAL_TIMEOUT_S, Leadership

LOOK_EVERY_S = 0.5
STOPPED_AFTER_S = LOOK_S_MAX
"""A leader relies on a look for so long. So one that has not written for this time begins no cleanup."""
RIVAL_STOPPED_AFTER_S = 60.0
"""An incarnation that was seen running may only be restarting."""

PROBLEMS = {
    Conflict.AHEAD: (
        "the root {root} is ahead of this cluster, which has lost writes, as after a start from an older disk image; stop "
        "all nodes and restore it (`garbagetruck docs disaster-recovery`), or, if you founded it anew on purpose, remove "
        "{file}"
    ),
    Conflict.SUPERSEDED: (
        "the root {root} has passed to incarnation {incarnation} of this cluster, which is a later one; stop this one, or "
        "restore it with a higher --incarnation; if the other was only a rehearsal, stop that, and remove {file}"
    ),
    Conflict.CONTESTED: (
        "another incarnation of this cluster, {incarnation}, has been running on the root {root} since this one was "
        "restored; stop this one if it is a rehearsal; otherwise stop the other for good, and then remove {file}"
    ),
}

_log = structlog.get_logger(__name__)


@dataclass(slots=True, eq=False)
class _Root:
    """What this node knows of one root. Times include suspend."""

    file: ProgressFile
    is_identified: bool = False
    """The id that `file` expects is recorded for this place, or a handler on this node has seen it."""
    look: asyncio.Task[None] | None = None
    look_began_s: float = 0.0
    failure: str = ""
    is_written: bool = True
    is_judged: bool = False
    """Under this leadership, and since its path last had this id."""
    lacks_file: bool = False
    """At its latest look, unless that failed. It is reset with `is_judged`."""
    found: Progress | None = None
    found_since_s: float = 0.0
    clear_until_s: float = 0.0

    @property
    def key(self) -> str:
        return self.file.root_id or self.file.root


@dataclass(kw_only=True, eq=False)
class RootWatch:
    """A `LeadershipObserver`. Runs on the node's main loop."""

    cluster_id: str
    registry: HandlerRegistry
    machine: Machine
    leadership: Leadership
    queue: CommitQueue
    applied_index: Callable[[], int]
    run_blocking: RunBlocking
    boottime_ns: Callable[[], int]
    wall_ms: Callable[[], int]

    def __post_init__(self) -> None:
        self._writer = secrets.token_hex(8)
        self._roots: dict[tuple[str, str], _Root] = {}
        self._present_ids: dict[str, str] = {}
        """By path. A root that shows no id gets one in conflict, if that may be its own by the handler's record."""
        self._unlogged: dict[str, RootConflict | None] = {}
        """Conflicts that the log lacks, as below feature level 11. By key, since a root's path can change."""
        self._first_index = 0
        """Of this node's leadership. No earlier leader of this log has applied that entry."""
        self._are_roots_judged = False
        self._warned_of: list[str] = []
        """The progress files of the reused roots that this node has logged."""
        self._wake = asyncio.Event()

    def started_leading(self, epoch: int) -> None:
        del epoch
        self._first_index = self.applied_index()
        self._wake.set()

    def stopped_leading(self, epoch: int) -> None:
        del epoch
        self._are_roots_judged = False
        for each in self._roots.values():
            each.clear_until_s = 0
            each.failure = ""
            each.is_judged = False
            each.lacks_file = False

    def is_clear(self, handler: str) -> bool:
        """Whether a cleanup of this handler may begin."""
        now_s = self._now_s()
        return self._are_roots_judged and all(each.clear_until_s > now_s for each in self._roots_of(handler))

    async def run(self) -> None:
        """Until cancelled. Each root has its own task, so one that hangs delays no other."""
        async with asyncio.TaskGroup() as looks:
            while True:
                self._wake.clear()
                roots = self._configured()
                for gone in {*self._roots.values()} - {each for _, each in roots}:
                    gone.is_judged = gone.lacks_file = False
                self.registry.take_root_problems(self._problems(roots))
                are_judged = self.leadership.leading and all(each.is_judged or self._hangs(each) for _, each in roots)
                if are_judged != self._are_roots_judged:
                    self._are_roots_judged = are_judged
                    self.registry.on_enabled()
                for _, root in roots:
                    if self.leadership.leading and (root.look is None or root.look.done()):
                        root.look, root.look_began_s = looks.create_task(self._look(root)), self._now_s()
                self._warn_of_reuse()
                await self._forget_dropped_roots([each for _, each in roots])
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(LOOK_EVERY_S):
                        await self._wake.wait()

    def _configured(self) -> list[tuple[str, _Root]]:
        return [(name, each) for name in self.registry.names for each in self._roots_of(name)]

    def _roots_of(self, handler: str) -> list[_Root]:
        found = self.registry.find(handler)
        if found is None or not found.built_in or found.settings.kind != SCHEME:
            return []
        row = self.machine.stores().get(handler)
        return [self._root(each, row.stores if row else ()) for each in self.registry.stores_of(found) if each.prefix]

    def _root(self, store: StoreRecord, recorded: Sequence[StoreRecord]) -> _Root:
        path = store.prefix.removeprefix(f"{SCHEME}:")
        here = [each for each in recorded if each.prefix and each.place == store.place]
        candidates = [each for each in here if each.name == store.name] or recorded
        in_conflict = (each.id for each in candidates if self._conflict(each.id))
        root_id = store.id or self._present_ids.get(path) or next(in_conflict, "")
        if (key := (path, root_id)) not in self._roots:
            self._roots[key] = _Root(ProgressFile(path, root_id, self.cluster_id))
        self._roots[key].is_identified |= root_id in (store.id, *(each.id for each in here))
        return self._roots[key]

    def _problems(self, roots: list[tuple[str, _Root]]) -> dict[str, str]:
        problems = {name: text for name, each in roots if (text := self._problem(each))}
        for _, root in roots:
            if (known := self._conflict(root.key)) and known.kind is not Conflict.CONTESTED:
                return dict.fromkeys(self.registry.names, self._problem(root)) | problems
        return problems

    def _problem(self, root: _Root) -> str:
        if known := self._conflict(root.key):
            return PROBLEMS[known.kind].format(root=root.file.root, file=root.file.path, incarnation=known.incarnation)
        return f"{root.file.path} has not answered for {LOOK_S_MAX:.0f} s" if self._hangs(root) else root.failure

    def _hangs(self, root: _Root) -> bool:
        return root.look is not None and not root.look.done() and self._now_s() > root.look_began_s + LOOK_S_MAX

    def _conflict(self, key: str) -> RootConflict | None:
        return self.machine.root_conflict(key) or (self._unlogged.get(key) if self.leadership.leading else None)

    async def _look(self, root: _Root) -> None:
        failure = ""
        is_clear = False
        first_index = self._first_index
        try:
            is_clear = await self._compare(root)
        except OperatingError:
            first_index = -1  # it may have found a conflict, and not recorded it
        except (RootChangedError, FileNotFoundError):
            root.lacks_file = False  # the next look tries again, and the registry tells of a root that has changed
        except (OSError, ValueError) as error:
            root.lacks_file = False
            why = error.strerror if isinstance(error, OSError) else "it is damaged"
            failure = f"{root.file.path} cannot be read: {why}; remove it, unless the nodes started from older disks"
        was_clear = root.clear_until_s > self._now_s()
        root.clear_until_s = root.look_began_s + STOPPED_AFTER_S if is_clear else 0
        root.failure = failure if self.leadership.leading else ""
        if self._still_leads(first_index) and not root.is_judged:
            root.is_judged = True
            self._wake.set()
        if is_clear and not was_clear:
            self.registry.on_enabled()

    async def _compare(self, root: _Root) -> bool:
        """Read the file, and write it if the root is this cluster's. Return whether it is."""
        machine = self.machine
        first_index = self._first_index
        self._present_ids[root.file.root] = await self.run_blocking(root.file.present_id)
        before = root.found
        found = await self.run_blocking(root.file.read)
        if not self._still_leads(first_index):
            return False
        if found != before:
            root.found, root.found_since_s = found, self._now_s()
        quiet_s = root.look_began_s - root.found_since_s
        root.lacks_file = found is None
        copies = (each for _, each in self._configured() if each.key == root.key)
        known = None if all(each.lacks_file and not self._hangs(each) for each in copies) else self._conflict(root.key)
        conflict = known if found is None else self._judge(root, found, before, quiet_s)
        if conflict != self._conflict(root.key):
            await self.leadership.confirm()  # a successor may have written the file
        self._unlogged[root.key] = conflict
        if machine.features.root_conflicts:
            if conflict != machine.root_conflict(root.key):
                await self.queue.submit((NoteRootConflict(root.key, conflict),), timeout_s=PROPOSAL_TIMEOUT_S)
            self._unlogged[root.key] = None
        is_reused = await self._note_reuse(root, found)
        may_take_over = root.is_identified and (found is None or quiet_s >= STOPPED_AFTER_S)
        if conflict or not (may_take_over or (found and self._is_own(found) and not self._is_earlier(found))):
            return False
        if self._still_leads(first_index):
            await self._write(root, is_reused=is_reused)
        return self._still_leads(first_index)

    async def _write(self, root: _Root, *, is_reused: bool) -> None:
        """Write this leader's progress. A failure stops no cleanup, because a full disk has to be cleaned."""
        machine = self.machine
        own = Progress(
            incarnation=machine.incarnation,
            incarnation_id=machine.incarnation_id,
            index=self.applied_index(),
            clock_ms=machine.clock_ms,
            time_of_day_ms=machine.time_of_day(machine.clock_ms),
            writer=self._writer,
            written_ms=self.wall_ms(),
            founded_ms=machine.founded_unix_ms,
            is_reused=is_reused,
        )
        try:
            await self.run_blocking(partial(root.file.write, own))
        except OSError as error:
            if root.is_written:
                risk = "a start from an older disk image, or a second incarnation, may go unnoticed"
                _log.warning("root_progress_not_written", file=str(root.file.path), error=error.strerror, risk=risk)
            root.is_written = False
        else:
            root.is_written = True

    def _judge(self, root: _Root, found: Progress, before: Progress | None, quiet_s: float) -> RootConflict | None:
        if self._has_only_earlier_progress(root):
            return None  # this also ends a conflict from the moments before the log had the time of the founding
        if known := self._conflict(root.key):
            # Taking over from a rival is safe only while all that it may have leased or kept is still in doubt.
            is_harmless = self.machine.doubts_everything and not self.machine.cleanups_paused
            if not (known.kind is Conflict.CONTESTED and quiet_s >= RIVAL_STOPPED_AFTER_S and is_harmless):
                return known
        kind = self._kind_of_conflict(found, before)
        return None if kind is None else RootConflict(root.key, kind, found.incarnation)

    def _kind_of_conflict(self, found: Progress, before: Progress | None) -> Conflict | None:
        """What the file shows, given what it held at the look before."""
        if found.incarnation > self.machine.incarnation:
            return Conflict.SUPERSEDED
        if self._is_later(found):
            return Conflict.AHEAD
        if self._is_own(found):
            return None if self._is_in_log(found) else Conflict.AHEAD
        is_rival_writing = before is not None and before != found and not self._is_own(before)
        return Conflict.CONTESTED if is_rival_writing else None

    def _is_in_log(self, found: Progress) -> bool:
        """The index alone would not tell, if the log has grown while the root was not mounted."""
        index_max = self.applied_index() if found.writer == self._writer else self._first_index - 1
        times_ms = {found.time_of_day_ms, self.machine.time_of_day(found.clock_ms)} - {0}
        is_same_founding = found.founded_ms in (0, self.machine.founded_unix_ms)
        return is_same_founding and found.index <= index_max and len(times_ms) <= 1

    def _is_own(self, found: Progress) -> bool:
        """Whether it is of this incarnation. The first one gets its id only with a storage."""
        ids = {found.incarnation_id, self.machine.incarnation_id} - {""}
        return found.incarnation == self.machine.incarnation and len(ids) <= 1

    def _still_leads(self, first_index: int) -> bool:
        return self.leadership.leading and first_index == self._first_index

    def _now_s(self) -> float:
        return self.boottime_ns() / NS_PER_S

    # -- reused roots -----------------------------------------------------------------------------------------

    def _is_earlier(self, found: Progress) -> bool:
        """Whether an earlier cluster wrote this. Our own first writes are older than the recorded founding, too."""
        is_from_this_log = self._is_own(found) and self._is_in_log(found)
        return found.predates(self.machine.founded_unix_ms) and not is_from_this_log

    def _is_later(self, found: Progress) -> bool:
        """Whether this is from a cluster that was founded while ours was away. Only a later restore overrules it."""
        return found.founded_ms != self.machine.founded_unix_ms and self.machine.has_run_before(found.founded_ms)

    def _has_only_earlier_progress(self, root: _Root) -> bool:
        """Whether the root and each copy of it have either an earlier cluster's progress file, or none."""
        copies = {root, *(each for _, each in self._configured() if each.key == root.key)}
        return all(each.lacks_file or (each.found and self._is_earlier(each.found)) for each in copies)

    async def _note_reuse(self, root: _Root, found: Progress | None) -> bool:
        """Return whether the root is reused, after recording a change of that in the log."""
        file = str(root.file.path)
        was_reused = file in self.machine.reused_roots()
        if found is None:
            may_be_unmounted = not root.file.root_id
            is_reused = was_reused and may_be_unmounted
        else:
            is_marked = found.is_reused and found.founded_ms == self.machine.founded_unix_ms
            is_reused = was_reused or is_marked or self._is_earlier(found)
        if is_reused != was_reused:
            await self.queue.submit((NoteReusedRoot(file, is_reused),), timeout_s=PROPOSAL_TIMEOUT_S)
        return is_reused

    async def _forget_dropped_roots(self, roots: list[_Root]) -> None:
        """End the wait for reused roots that have left the configuration, as no removal of a file could end it.

        All roots must have been read, because one that is missing may be a reused root under a new path.
        """
        dropped = set(self.machine.reused_roots()) - {str(each.file.path) for each in roots}
        are_all_read = all(each.file.root_id and each.clear_until_s > self._now_s() for each in roots)
        if dropped and are_all_read and self.leadership.leading:
            endings = [NoteReusedRoot(file, is_reused=False) for file in sorted(dropped)]
            with contextlib.suppress(OperatingError):  # the next round tries again
                await self.queue.submit(endings, timeout_s=PROPOSAL_TIMEOUT_S)

    def _warn_of_reuse(self) -> None:
        files = self.machine.reused_roots()
        for file in files:
            if file not in self._warned_of:
                _log.warning("root_reused", warning=reused_root_warning(file))
        self._warned_of = files
