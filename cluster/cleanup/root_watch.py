"""Detects that the cluster has lost writes, through a progress file in each root folder, and then stops the cleanups.

The leader regularly writes its position in the log (`Progress`) into each root of the `file` handlers. A file that
shows writes which this cluster's log lacks is a *conflict* (I14, I18). That happens after a start from an older disk
image, or if two incarnations of the cluster run.

Invariants:

- A cleanup starts only shortly after this leader has read the progress file in every root of its handler.
- Only a leader that a majority has confirmed declares a conflict, so a lagging or deposed node raises no false alarm.
- A conflict is recorded in the log, for the followers and for later leaders. It ends with a restore, or when an
  operator removes the progress file from the root and from each copy of the root. A conflict with a rival incarnation
  can also end once the rival has stopped.
- If a root's file is ahead of the log, or comes from a later incarnation, the log lacks writes, so every handler stops.
  Because any root could show this, no handler starts before this leader has checked every root that does not hang.
- A root is read even if its handler cannot start, as when another root is missing. Such a root is written only if the
  cluster has recorded the root, or if the root's file already belongs to this incarnation.
- A root has one writer. Another incarnation takes the root over only after that writer has stopped.
- A file from before this cluster's founding is not a conflict, but marks its root as *reused*
  (`machine/lost_writes/reused_roots.py`). The log records that before any cleanup starts. The root stays reused until
  an operator removes the file, or removes the root from the configuration.

This module does not deal with reading and writing the progress file: see `handlers/file/progress.py`.
"""

import asyncio
import contextlib
import secrets
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial

import structlog

from garbagetruck.base.pacing import seconds_until_in_step
from garbagetruck.base.units import NS_PER_S
from garbagetruck.cluster.cleanup.registry import LOOK_S_MAX, HandlerRegistry
from garbagetruck.cluster.errors import OperatingError
from garbagetruck.cluster.handlers.blocking import RunBlocking
from garbagetruck.cluster.handlers.file.paths import SCHEME
from garbagetruck.cluster.handlers.file.progress import Progress, ProgressFile
from garbagetruck.cluster.handlers.file.walk import RootChangedError
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import Conflict, RootConflict, StoreRecord
from garbagetruck.cluster.machine.records.operations import NoteReusedRoot, NoteRootConflict
from garbagetruck.cluster.notices import reused_root_warning
from garbagetruck.cluster.replication.commit_queue import CommitQueue
from garbagetruck.cluster.replication.leadership import PROPOSAL_TIMEOUT_S, Leadership

LOOK_EVERY_S = 0.5
STOPPED_AFTER_S = LOOK_S_MAX
"""How long a successful check of a root's progress file allows the leader to start cleanups in that root.

So if a leader has not updated the file for this long, it starts no more cleanups there.
"""
RIVAL_STOPPED_AFTER_S = 60.0
"""How long a rival cluster must leave a root's progress file unchanged before that cluster counts as stopped.

A rival is another copy of this cluster, such as the original that still runs after a restore. If the file has been
unchanged for less time, the rival may only be restarting.
"""

PROBLEMS = {
    Conflict.AHEAD: (
        "the root {root} is ahead of this cluster: the cluster has lost writes, for example by starting from an older "
        "disk image; stop all nodes and restore the cluster (`garbagetruck docs disaster-recovery`), or, if you meant "
        "to start with an empty cluster, remove {file}"
    ),
    Conflict.SUPERSEDED: (
        "the root {root} has passed to incarnation {incarnation}, a restored copy of this cluster; stop this cluster, "
        "or restore it with a higher --incarnation; if the copy was only a rehearsal, stop it, and remove {file}"
    ),
    Conflict.CONTESTED: (
        "another incarnation of this cluster, {incarnation}, has been running on the root {root} since this one was "
        "restored; if this one is a rehearsal, stop it; otherwise stop the other permanently, and then remove {file}"
    ),
}

_log = structlog.get_logger(__name__)


@dataclass(slots=True, eq=False)
class _Root:
    """The state of this node's checks of one root folder. The times come from a clock that includes suspended time."""

    file: ProgressFile
    is_identified: bool = False
    """True if the root's expected id is confirmed: the cluster has recorded it, or a handler here has read it."""
    check_task: asyncio.Task[None] | None = None
    check_began_s: float = 0.0
    failure: str = ""
    is_written: bool = True
    """False if the latest write of the progress file failed."""
    is_checked: bool = False
    """True if this node has checked the root since it became leader, and since the root's id last changed."""
    lacks_file: bool = False
    """True if the latest check succeeded and found no progress file. It is reset together with `is_checked`."""
    found: Progress | None = None
    """The content of the progress file at the latest read, or None if there was no file."""
    found_since_s: float = 0.0
    clear_until_s: float = 0.0
    """The time until which cleanups may start in this root without a new check."""

    @property
    def key(self) -> str:
        return self.file.root_id or self.file.root


@dataclass(kw_only=True, eq=False)
class RootWatch:
    """Checks and updates the progress file in each root folder while this node leads.

    It is a `LeadershipObserver`, and runs on the node's main loop.
    """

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
        """The id that was last read from each root folder, by path.

        There is one substitution, for a folder that shows no id. If the stores that the cluster has recorded for the
        handler suggest that the folder is a root with a known conflict, that root's id is used.
        """
        self._unlogged: dict[str, RootConflict | None] = {}
        """The signs of lost writes that this node has found in roots, but that are not recorded in the Raft log.

        A sign stays here if its proposal fails.
        The key is `_Root.key` rather than the root's path, because the path can change.
        """
        self._first_index = 0
        """The index of the last applied log entry when this node became leader.

        No earlier leader of this log has applied the entry at this index.
        """
        self._are_roots_checked = False
        self._warned_of: list[str] = []
        """The paths of the progress files for which this node has already warned that an earlier cluster wrote them."""
        self._wake = asyncio.Event()

    def started_leading(self, epoch: int) -> None:
        del epoch
        self._first_index = self.applied_index()
        self._wake.set()

    def stopped_leading(self, epoch: int) -> None:
        del epoch
        self._are_roots_checked = False
        for each in self._roots.values():
            each.clear_until_s = 0
            each.failure = ""
            each.is_checked = False
            each.lacks_file = False

    def are_roots_safe(self, handler: str) -> bool:
        """Return True if the roots were checked recently and found safe, so that this handler's cleanups may start."""
        now_s = self._now_s()
        return self._are_roots_checked and all(each.clear_until_s > now_s for each in self._list_handler_roots(handler))

    async def run(self) -> None:
        """Check the roots periodically until cancelled.

        Each root has its own task, so a hanging root does not delay the checks of the others.
        """
        async with asyncio.TaskGroup() as checks:
            while True:
                self._wake.clear()
                roots = self._list_configured_roots()
                for gone in {*self._roots.values()} - {each for _, each in roots}:
                    gone.is_checked = gone.lacks_file = False
                self.registry.set_root_problems(self._problems_by_handler(roots))
                are_checked = self.leadership.leading and all(
                    each.is_checked or self._is_check_hanging(each) for _, each in roots
                )
                if are_checked != self._are_roots_checked:
                    self._are_roots_checked = are_checked
                    self.registry.on_enabled()
                for _, root in roots:
                    if self.leadership.leading and (root.check_task is None or root.check_task.done()):
                        root.check_task = checks.create_task(self._check_root(root))
                        root.check_began_s = self._now_s()
                self._warn_about_reused_roots()
                await self._forget_unconfigured_roots([each for _, each in roots])
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(seconds_until_in_step(LOOK_EVERY_S)):
                        await self._wake.wait()

    def _list_configured_roots(self) -> list[tuple[str, _Root]]:
        """Return (handler name, root) for every root of every built-in `file` handler."""
        return [(name, each) for name in self.registry.names for each in self._list_handler_roots(name)]

    def _list_handler_roots(self, handler: str) -> list[_Root]:
        found = self.registry.find(handler)
        if found is None or not found.built_in or found.settings.kind != SCHEME:
            return []
        row = self.machine.stores().get(handler)
        recorded = row.stores if row else ()
        return [self._get_or_create_root(each, recorded) for each in self.registry.get_stores(found) if each.prefix]

    def _get_or_create_root(self, store: StoreRecord, recorded: Sequence[StoreRecord]) -> _Root:
        path = store.prefix.removeprefix(f"{SCHEME}:")
        here = [each for each in recorded if each.prefix and each.place == store.place]
        candidates = [each for each in here if each.name == store.name] or recorded
        in_conflict = (each.id for each in candidates if self._get_known_conflict(each.id))
        root_id = store.id or self._present_ids.get(path) or next(in_conflict, "")
        key = (path, root_id)
        if key not in self._roots:
            self._roots[key] = _Root(ProgressFile(path, root_id, self.cluster_id))
        self._roots[key].is_identified |= root_id in (store.id, *(each.id for each in here))
        return self._roots[key]

    def _problems_by_handler(self, roots: list[tuple[str, _Root]]) -> dict[str, str]:
        """Return, by handler name, the problem with a root folder for which the handler must be disabled.

        If a root proves that the cluster has lost writes, all handlers are disabled.
        """
        problems = {name: text for name, each in roots if (text := self._describe_problem(each))}
        for _, root in roots:
            if (known := self._get_known_conflict(root.key)) and known.kind is not Conflict.CONTESTED:
                return dict.fromkeys(self.registry.names, self._describe_problem(root)) | problems
        return problems

    def _describe_problem(self, root: _Root) -> str:
        if known := self._get_known_conflict(root.key):
            return PROBLEMS[known.kind].format(root=root.file.root, file=root.file.path, incarnation=known.incarnation)
        if self._is_check_hanging(root):
            return f"{root.file.path} has not answered for {LOOK_S_MAX:.0f} s"
        return root.failure

    def _is_check_hanging(self, root: _Root) -> bool:
        return (
            root.check_task is not None
            and not root.check_task.done()
            and self._now_s() > root.check_began_s + LOOK_S_MAX
        )

    def _get_known_conflict(self, key: str) -> RootConflict | None:
        return self.machine.root_conflict(key) or (self._unlogged.get(key) if self.leadership.leading else None)

    async def _check_root(self, root: _Root) -> None:
        """Check one root, and record whether cleanups may start in it."""
        failure = ""
        is_clear = False
        first_index = self._first_index
        try:
            is_clear = await self._read_and_update_progress(root)
        except OperatingError:
            first_index = -1  # a sign of lost writes may not have been recorded, so the root must stay unchecked
        except RootChangedError, FileNotFoundError:
            root.lacks_file = False  # the next check retries, and the registry reports a root that has changed
        except (OSError, ValueError) as error:
            root.lacks_file = False
            why = error.strerror if isinstance(error, OSError) else "it is damaged"
            failure = (
                f"{root.file.path} cannot be read: {why}; the file shows whether the cluster has lost writes. If the"
                " nodes were started from older disk images, leave the file and see `garbagetruck docs"
                " disaster-recovery`; otherwise remove the file"
            )
        was_clear = root.clear_until_s > self._now_s()
        root.clear_until_s = root.check_began_s + STOPPED_AFTER_S if is_clear else 0
        root.failure = failure if self.leadership.leading else ""
        if self._is_leader_in_same_term(first_index) and not root.is_checked:
            root.is_checked = True
            self._wake.set()
        if is_clear and not was_clear:
            self.registry.on_enabled()

    async def _read_and_update_progress(self, root: _Root) -> bool:
        """Read the root's progress file, and update it if this cluster may use the root.

        If the file shows a conflict, record that. Return True if cleanups may start in the root.
        """
        machine = self.machine
        first_index = self._first_index
        self._present_ids[root.file.root] = await self.run_blocking(root.file.read_current_root_id)
        before = root.found
        found = await self.run_blocking(root.file.read)
        if not self._is_leader_in_same_term(first_index):
            return False
        if found != before:
            root.found = found
            root.found_since_s = self._now_s()
        quiet_s = root.check_began_s - root.found_since_s
        root.lacks_file = found is None
        copies = (each for _, each in self._list_configured_roots() if each.key == root.key)
        is_removed_everywhere = all(each.lacks_file and not self._is_check_hanging(each) for each in copies)
        known = None if is_removed_everywhere else self._get_known_conflict(root.key)
        conflict = known if found is None else self._determine_conflict(root, found, before, quiet_s)
        if conflict != self._get_known_conflict(root.key):
            await self.leadership.confirm()  # if this node was deposed, the new leader may have written the file
        self._unlogged[root.key] = conflict
        if conflict != machine.root_conflict(root.key):
            await self.queue.submit((NoteRootConflict(root.key, conflict),), timeout_s=PROPOSAL_TIMEOUT_S)
        self._unlogged[root.key] = None
        is_reused = await self._update_reused_mark(root, found)
        may_take_over = root.is_identified and (found is None or quiet_s >= STOPPED_AFTER_S)
        if conflict:
            return False
        is_ours = (
            found is not None and self._is_from_this_incarnation(found) and not self._is_from_earlier_cluster(found)
        )
        if not (may_take_over or is_ours):
            return False
        if self._is_leader_in_same_term(first_index):
            await self._write_progress(root, is_reused=is_reused)
        return self._is_leader_in_same_term(first_index)

    async def _write_progress(self, root: _Root, *, is_reused: bool) -> None:
        """Write this leader's position in the log to the root's progress file.

        If the write fails, cleanups continue, because a full disk must still be cleaned.
        """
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
                risk = (
                    "without this file, the cluster may not notice that its nodes were started from older disk images,"
                    " or that a restored copy of the cluster uses this root"
                )
                _log.warning("root_progress_not_written", file=str(root.file.path), error=error.strerror, risk=risk)
            root.is_written = False
        else:
            root.is_written = True

    def _determine_conflict(
        self, root: _Root, found: Progress, before: Progress | None, quiet_s: float
    ) -> RootConflict | None:
        """Return the conflict that the root has now, or None.

        `found` is the root's progress file now, and `before` is the file at the previous check. `quiet_s` is how long
        the file has been unchanged.
        """
        if self._was_only_used_by_earlier_cluster(root):
            # This also clears a conflict that was declared before the log recorded when this cluster was founded.
            return None
        if known := self._get_known_conflict(root.key):
            # After a restore, the original cluster may have gone on leasing or keeping things in this root. Taking the
            # root over is safe only while the restored cluster still blocks the cleanups of all those things.
            is_harmless = self.machine.are_all_namespaces_in_doubt and not self.machine.cleanups_paused
            if not (known.kind is Conflict.CONTESTED and quiet_s >= RIVAL_STOPPED_AFTER_S and is_harmless):
                return known
        kind = self._classify_conflict(found, before)
        return None if kind is None else RootConflict(root.key, kind, found.incarnation)

    def _classify_conflict(self, found: Progress, before: Progress | None) -> Conflict | None:
        """Return the kind of conflict in a root's progress file, or None.

        `found` is the file's content now, and `before` is its content at the previous check.
        """
        if found.incarnation > self.machine.incarnation:
            return Conflict.SUPERSEDED
        if self._is_from_later_cluster(found):
            return Conflict.AHEAD
        if self._is_from_this_incarnation(found):
            return None if self._is_progress_in_log(found) else Conflict.AHEAD
        if not (self.machine.was_ever_restored or self._is_from_earlier_cluster(found)):
            return Conflict.AHEAD  # only a restore succeeds another incarnation, and a founding can have any number
        is_rival_writing = before is not None and before != found and not self._is_from_this_incarnation(before)
        return Conflict.CONTESTED if is_rival_writing else None

    def _is_progress_in_log(self, found: Progress) -> bool:
        """Return True if this cluster's log contains the position that a root's progress file records.

        Comparing log indexes is not enough, because the log may have grown past the recorded index while the root was
        not mounted.
        """
        index_max = self.applied_index() if found.writer == self._writer else self._first_index - 1
        times_ms = {found.time_of_day_ms, self.machine.time_of_day(found.clock_ms)} - {0}
        is_same_founding = found.founded_ms in (0, self.machine.founded_unix_ms)
        return is_same_founding and found.index <= index_max and len(times_ms) <= 1

    def _is_from_this_incarnation(self, found: Progress) -> bool:
        """Return True if the progress file was written by this cluster in its current incarnation.

        An empty incarnation id matches any id, because a cluster that was never restored gets an id only if it has a
        backup storage.
        """
        ids = {found.incarnation_id, self.machine.incarnation_id} - {""}
        return found.incarnation == self.machine.incarnation and len(ids) <= 1

    def _is_leader_in_same_term(self, first_index: int) -> bool:
        return self.leadership.leading and first_index == self._first_index

    def _now_s(self) -> float:
        return self.boottime_ns() / NS_PER_S

    # -- reused roots -----------------------------------------------------------------------------------------

    def _is_from_earlier_cluster(self, found: Progress) -> bool:
        """Return True if an earlier cluster with the same id wrote the progress file.

        A file that is older than this cluster's recorded founding time does not prove this by itself, because this
        cluster's own first writes also predate that time.
        """
        is_from_this_log = self._is_from_this_incarnation(found) and self._is_progress_in_log(found)
        return found.predates(self.machine.founded_unix_ms) and not is_from_this_log

    def _is_from_later_cluster(self, found: Progress) -> bool:
        """Return True if the root's progress file was written by another cluster, founded while this cluster was down.

        Such a file counts as a conflict, unless this cluster was restored after the other cluster was founded.
        """
        return found.founded_ms != self.machine.founded_unix_ms and self.machine.was_running_before(found.founded_ms)

    def _was_only_used_by_earlier_cluster(self, root: _Root) -> bool:
        """Return True if neither the root nor any copy of it has a progress file, except from an earlier cluster.

        A copy is any configured root that has the same `key`.
        """
        copies = {root, *(each for _, each in self._list_configured_roots() if each.key == root.key)}
        return all(each.lacks_file or (each.found and self._is_from_earlier_cluster(each.found)) for each in copies)

    async def _update_reused_mark(self, root: _Root, found: Progress | None) -> bool:
        """Return True if an earlier cluster with the same id used this root. Record in the log when that changes."""
        file = str(root.file.path)
        was_reused = file in self.machine.reused_roots()
        if found is None:
            may_be_unmounted = not root.file.root_id
            is_reused = was_reused and may_be_unmounted
        else:
            is_marked = found.is_reused and found.founded_ms == self.machine.founded_unix_ms
            is_reused = was_reused or is_marked or self._is_from_earlier_cluster(found)
        if is_reused != was_reused:
            await self.queue.submit((NoteReusedRoot(file, is_reused),), timeout_s=PROPOSAL_TIMEOUT_S)
        return is_reused

    async def _forget_unconfigured_roots(self, roots: list[_Root]) -> None:
        """For each root that is no longer configured, clear the record that an earlier cluster has used the root.

        An operator normally clears that record by deleting the root's progress file, but that works only for a
        configured root.

        Nothing is cleared until all configured roots have been read, because an unread root may be the missing root
        under a new path.
        """
        dropped = set(self.machine.reused_roots()) - {str(each.file.path) for each in roots}
        are_all_read = all(each.file.root_id and each.clear_until_s > self._now_s() for each in roots)
        if dropped and are_all_read and self.leadership.leading:
            endings = [NoteReusedRoot(file, is_reused=False) for file in sorted(dropped)]
            with contextlib.suppress(OperatingError):  # the next round tries again
                await self.queue.submit(endings, timeout_s=PROPOSAL_TIMEOUT_S)

    def _warn_about_reused_roots(self) -> None:
        files = self.machine.reused_roots()
        for file in files:
            if file not in self._warned_of:
                _log.warning("root_reused", warning=reused_root_warning(file))
        self._warned_of = files
