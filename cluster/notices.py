"""Builds the notices and warnings that `status` and the console show to operators.

A notice explains which cleanups are held back, and gives the command that resumes them. A warning reports a problem,
such as a full disk. Both front ends share the wording and the severities here, and the alerts in deploy/prometheus use
the same severities.

Invariants:

- Apart from erasures and the orphans whose files are still locked, only a few resources of each namespace are read.
- Each suggested command is complete, and the commands work in the listed order.

This module does not deal with the gRPC messages or the HTML that carry the notices, or with how their reader connects
to the cluster.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from enum import StrEnum
from itertools import chain, groupby
from operator import attrgetter
from pathlib import PurePosixPath
from statistics import median
from typing import NamedTuple, TypeVar

from garbagetruck.base import pods
from garbagetruck.base.commands import PROGRAM, argument_words, encode_words, flag_words
from garbagetruck.base.durations import format_remaining
from garbagetruck.base.plurals import counted
from garbagetruck.base.printing import format_bytes
from garbagetruck.base.space import Space, merge_space_reports
from garbagetruck.base.units import DAY_MS, HOUR_MS, MINUTE_MS
from garbagetruck.base.waits import (
    CLOSE_IF_SILENT,
    CLOSE_IF_SILENT_RISK,
    END_WAIT_RISK,
    ERASING,
    IN_USE_RISK,
    RELEASE_BRAKE_RISK,
    UNHOLD_RISK,
    Wait,
    format_keep_all_pipeline,
)
from garbagetruck.cluster.machine.delays import reused_roots
from garbagetruck.cluster.machine.holders.brakes.brake_scopes import FLEET
from garbagetruck.cluster.machine.holders.overdue import Silence, group_by_host
from garbagetruck.cluster.machine.keeping.keeps import KEEPS_MIB_DEFAULT
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.membership import digests_by_node
from garbagetruck.cluster.machine.reads.queries import NamespaceUsage, Queries
from garbagetruck.cluster.machine.records import (
    KEEP_REFUSED_HOLD,
    LONG_MS,
    REFUSED_HOLD,
    DigestNote,
    FleetBrake,
    IdleLoss,
    Namespace,
    ResourceState,
    Tombstone,
    sentences,
)
from garbagetruck.cluster.machine.references import stopgaps
from garbagetruck.cluster.machine.state.erasure_tables import Erasure
from garbagetruck.cluster.status import NodeRole, NodeStatus

SilentT = TypeVar("SilentT", Silence, IdleLoss)

LIST = "cleanup list"
RESUME = "cleanup resume"
RELEASE_BRAKE = ("--release-brake", "--reason", "holders are gone")
BRAKE_RELEASED = "was released, and cleanups wait for holders that may still come back"
SCALED_IN = "other holders still renew, as after a scale-in, so only resources whose leases should have been renewed are held back"
DEAD_LETTERS_READ_MAX = 8
SET_KEEPS = "namespace limits --keeps-mib-max"
KEEPS_WARNING_SHARE = 0.7
"""How full the table of kept targets must be before `status` may warn that the table forgets keeps too soon."""
KEEPS_REACH_MS_MIN = 2 * DAY_MS
"""`status` warns if the table of kept targets, when full, would remember each target for less than this time."""
FREE_SHARE_MIN = 0.1
PURGED_INODES_SHARE_MIN = 0.025
"""A store whose trash is purged automatically counts as full if less than this share of its inodes is free.

The automatic purge tries to keep twice this share free.
"""
# The alerts in deploy/prometheus use the same values as the next four thresholds.
BACKLOG_MS_MAX = 5 * MINUTE_MS
"""How long a due cleanup may wait in the queue before it causes a warning."""
OVERDUE_MS_MAX = HOUR_MS
"""How long a due cleanup may be blocked before it causes a warning."""
SILENT_MS_MAX = 5 * MINUTE_MS
"""How long holders may stay silent in a suspected network failure before the notice about them becomes critical."""
CLOCK_SPEED_MIN = 0.9
"""The speed of cluster time, relative to real time, below which `status` warns."""
OVERDUE_ROWS_MAX = 250
ERASURE_QUIET_MS = MINUTE_MS
"""How long an erasure may wait before a notice mentions it. It becomes a warning after `OVERDUE_MS_MAX`."""
SILENCES_SHOWN_MAX = 5
"""The most machines with silent holders that get their own notice in one namespace.

Further machines are shown once the earlier notices have gone.
"""
SESSIONS_NAMED_MAX = 200
"""The most silent sessions of one machine that a notice lists. Further sessions are shown once those have ended."""


class Severity(StrEnum):
    """How urgent a notice or warning is. The members are ordered from most to least severe."""

    CRITICAL = "critical"
    """An operator must act now, even at night: holders cannot renew, data is at risk, or a disk is about to fill."""
    WARNING = "warning"
    """An operator must act, but it is not an emergency."""
    INFO = "info"
    """The condition is intended, or ends harmlessly by itself. The status headline, `--strict` and the alerts ignore
    it.
    """

    @property
    def rank(self) -> int:
        return list(Severity).index(self)


class Critical(str):
    """The text of a warning whose severity is critical. A plain `str` is an ordinary warning."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class Notice:
    """A message that tells operators why cleanups are held back.

    `CleanupNotice` in cluster.proto documents the fields.
    """

    kind: str
    description: str
    look: str
    go_on: str = ""
    namespace: str = ""
    handler: str = ""
    ends_ms: int = 0
    severity: Severity = Severity.WARNING
    keep_all: str = ""


class Overdue(NamedTuple):
    """How long a namespace's oldest due cleanup has waited for a given reason, such as a pause or a brake.

    It mirrors `OverdueCleanup` in cluster.proto.
    """

    namespace: str
    reason: Wait
    age_ms: int
    stuck_ms: int
    """How long the oldest due cleanup has waited, ignoring waits that are intended or that end by themselves.

    This value, and not `age_ms`, decides the severity of the warning.
    """

    @property
    def severity(self) -> Severity:
        limit_ms = BACKLOG_MS_MAX if self.reason in (Wait.DUE, Wait.SWEEP) else OVERDUE_MS_MAX
        return Severity.WARNING if self.stuck_ms > limit_ms else Severity.INFO


def list_overdue_cleanups(
    machine: Machine, clock_ms: int, leader: NodeStatus | None, sees: Callable[[str], bool] = bool
) -> list[Overdue]:
    """Return how long the oldest due cleanup has waited, for each namespace and each reason for waiting.

    The oldest erasure has a row of its own. Somebody relies on it, so it is late even if a lease or a hold delays it.

    Rows that deserve a warning come first, and then those with the longest wait. Rows beyond `OVERDUE_ROWS_MAX` are
    merged into one row for each reason, with an empty namespace.

    `leader` is the leader's status, which is the only source of information about missing handlers and workers, and
    about blocked places. `sees` selects the namespaces that the reader may see.
    """
    missing: dict[str, Wait] = {}
    blocked_places: tuple[str, ...] = ()
    if leader is not None:
        if leader.places:
            blocked_places = tuple(each.target for each in leader.places if each.target and each.is_blocked)
        missing |= {handler: Wait.NO_WORKER for handler, _ in leader.absent_workers}
        missing |= {handler: Wait.HANDLER_DISABLED for handler, _ in leader.disabled_handlers}
        missing |= {handler: Wait.UNKNOWN_HANDLER for handler, _ in leader.unknown_handlers}
    discarding = None if leader is None else leader.discarding_handlers
    stuck_since_ms = machine.stuck_since_ms(missing, discarding, blocked_places)
    rows = []
    for (name, reason), since_ms in machine.due_since_ms(missing, blocked_places).items():
        if sees(name):
            stuck_ms = clock_ms - stuck_since_ms.get((name, reason), clock_ms)
            rows.append(Overdue(name, reason, max(0, clock_ms - since_ms), max(0, stuck_ms)))
    for name, (oldest, *_) in _group_erasures(machine, clock_ms).items():
        if sees(name):
            age_ms = clock_ms - oldest.requested_ms
            rows.append(Overdue(name, Wait.ERASURE, age_ms, age_ms))
    rows.sort(key=_sort_key_worst_first)
    rest = {each.reason: each._replace(namespace="") for each in reversed(rows[OVERDUE_ROWS_MAX:])}
    return [*rows[:OVERDUE_ROWS_MAX], *sorted(rest.values(), key=_sort_key_worst_first)]


def _group_erasures(machine: Machine, clock_ms: int) -> dict[str, list[Erasure]]:
    """Return the erasures that have waited for a while by namespace, the oldest first."""
    groups = defaultdict(list)
    for each in machine.list_erasures():
        if clock_ms - each.requested_ms >= ERASURE_QUIET_MS:
            groups[each.namespace].append(each)
    return groups


def _sort_key_worst_first(row: Overdue) -> tuple[bool, int, Overdue]:
    return row.severity is Severity.INFO, -row.age_ms, row


def held_back_notices(
    machine: Machine,
    clock_ms: int,
    unknown_handlers: Mapping[str, int],
    disabled_handlers: Iterable[tuple[str, str, str]],
    absent_workers: Iterable[tuple[str, int]] = (),
    *,
    discarding: Collection[str] = (),
    of_places: Collection[Notice] = (),
    may_name: Callable[[str], bool] = lambda _: False,
) -> Iterator[Notice]:
    """Yield a notice for everything that holds cleanups back, except the holds that users place on single resources.

    Each of `disabled_handlers` is (handler, reason, the command that resumes its cleanups or ""). `discarding` names
    the handlers that discard the cleanups of absent hosts. `of_places` has the notices about places whose files are
    held by rows. `may_name` returns whether the reader may see the names of the resources in a namespace.
    """
    yield from _build_pause_notices(machine, clock_ms)
    yield from _build_lost_keep_notices(machine, may_name)
    yield from _build_silent_holder_notices(machine, clock_ms)
    yield from _build_locked_orphan_notices(machine, clock_ms, may_name)
    yield from _build_brake_notices(machine, clock_ms)
    yield from _build_open_breaker_notices(machine, clock_ms)
    for handler, number in unknown_handlers.items():
        text = f"the leader has no handler {handler}, needed by {counted(number, 'cleanup')}"
        yield Notice(
            Wait.UNKNOWN_HANDLER,
            f"{text}; configure it on every node",
            _format_list_cleanups_command(handler),
            handler=handler,
        )
    for handler, reason, advice in disabled_handlers:
        text = f"the handler {handler} is disabled: {reason}; it is tried again automatically"
        go_on = f"{PROGRAM} {advice}" if advice else ""
        yield Notice(Wait.HANDLER_DISABLED, text, _format_list_cleanups_command(handler), go_on, handler=handler)
    if machine.reused_roots():
        yield Notice(
            Wait.HANDLER_DISABLED, f"{reused_roots.WHY}; all other cleanups wait for an operator", _command(LIST, "-A")
        )
    for handler, number in absent_workers:
        yield _build_missing_worker_notice(handler, number, discards=handler in discarding)
    yield from of_places
    for waiting in _group_erasures(machine, clock_ms).values():
        yield _build_erasure_notice(waiting, clock_ms, may_name)
    yield from _build_unfinished_cleanup_notices(machine)
    # A blocked place postpones its cleanups too. Those do not go on by themselves, and no handler has put them off.
    if not any(each.kind == Wait.PLACE for each in of_places):
        yield from _build_postponed_notices(machine)


def build_missing_target_notices(machine: Queries, *, with_names: bool) -> Iterator[Notice]:
    """Yield a notice for each namespace in which most recent cleanups found nothing to delete.

    With `with_names`, the notice names one resource as an example.
    """
    for name in (each.name for each in machine.namespaces()):
        cleaned = machine.cleanup_counts(name)
        if not cleaned.are_most_targets_already_gone:
            continue
        example = machine.resource(name, cleaned.example)
        where = f" at {example.cleanup.target}" if isinstance(example, Tombstone) and not example.steps else ""
        named = f", for example {cleaned.example}{where}" if with_names else ""
        text = (
            f"{cleaned.recent.bit_count()} of the last {cleaned.sample_size} cleanups of namespace {name} found nothing"
            f"{named}; if their targets are wrong, the real data is never deleted"
        )
        yield Notice(
            "finds_nothing",
            text,
            _command(LIST, "-n", name, "--state", "done", "--outcome", "already_gone"),
            namespace=name,
        )


def warn_about_keep_retention(machine: Machine, clock_ms: int) -> Iterator[tuple[str, str]]:
    """Yield (warning, command to run) if the cluster does not remember kept targets, or forgets them too soon.

    There is no warning if the operator has explicitly set the memory budget for those records to 0.
    """
    facts = machine.get_keep_statistics()
    if not facts.budget_is_set and machine.level_to_adopt is None:
        risk = "keeps are not remembered, so a later lease with the same cleanup deletes a kept thing"
        if machine.features.remembered_keeps:
            advice = f"{SET_KEEPS} {KEEPS_MIB_DEFAULT}"
            yield f"{risk}; unless your programs rely on that to delete things, run `{advice}`", advice
        else:
            yield f"{risk}; to remember them, upgrade every member to version 0.3 or later", ""
    elif facts.remembered and facts.bytes >= facts.bytes_max * KEEPS_WARNING_SHARE:
        mib_max = facts.bytes_max >> 20
        share = min(facts.bytes / facts.bytes_max, 1)
        reach_ms = max(0, clock_ms - facts.since_ms)
        if reach_ms / share >= KEEPS_REACH_MS_MIN:
            return
        state = f"is {share:.0%} full, and at this rate will cover only {format_remaining(int(reach_ms / share))}"
        if facts.forgotten:
            reach = format_remaining(reach_ms)
            state = f"has forgotten {counted(facts.forgotten, 'keep')}, and is complete only for the last {reach}"
        risk = (
            f"keeps should be remembered for {format_remaining(KEEPS_REACH_MS_MIN)},"
            " or a retried job could delete a kept thing"
        )
        advice = f"{SET_KEEPS} {2 * mib_max}"
        text = f"the memory of keeps ({mib_max} MiB) {state}; {risk}; raise the limit with `{advice}`"
        warning = Critical(text) if facts.forgotten else text
        yield warning, advice


def reused_root_warning(progress_file: str) -> str:
    """Return the warning that this cluster was created with a root folder that an earlier cluster had used.

    The warning also lists the operator's options.
    """
    return (
        f"an earlier cluster with the same id has already used the root {PurePosixPath(progress_file).parent}. Its"
        " keeps are lost, so this cluster does not know which files are permanent. It therefore deletes only temporary"
        " things that were newly created under a random name, and all other cleanups wait. If you need the old keeps,"
        f" restore the earlier cluster (`garbagetruck docs disaster-recovery`); otherwise remove {progress_file}"
    )


def critical_warnings(statuses: Collection[NodeStatus], leader_id: str) -> Iterator[Critical]:
    """Yield a critical warning for each problem that keeps holders from renewing their leases or taking new ones."""
    if not leader_id:
        yield Critical("no leader is known")
    stop = "new leases and sessions are refused until"
    enlarge = pods.choose_remedy("", in_pod=f"; {pods.EXPAND_CLAIM}")
    for each in statuses:
        if each.storage_low:
            yield Critical(f"the disk of {each.node_id} is almost full: {stop} there is space{enlarge}")
        if each.memory_low:
            yield Critical(f"the memory of {each.node_id} is almost used up: {stop} some leases end")
        if each.access is not None and each.access.certificate_invalid:
            time = "; cluster time stands still, so no lease expires" if each.role is NodeRole.LEADER else ""
            yield Critical(
                f"clients cannot connect to {each.node_id}: its API certificate has expired, or is not valid yet, or"
                f" one of its CA certificates is out of date{time}; replace the certificate; resources whose leases are"
                f" not renewed afterwards get the hold {REFUSED_HOLD}"
            )


def digest_mismatch_warnings(noted: DigestNote | None, statuses: Mapping[str, NodeStatus]) -> dict[str, str]:
    """Return warnings about nodes whose states have different hashes (I3).

    Each warning is mapped to the command that it suggests, or to "".

    A mismatch that a node has detected is reported even before it is in the log. Such a node has already stopped
    starting cleanups, although the cluster has not paused them.
    """
    if noted is None:
        waits = "detected that the nodes' states differ, and starts no cleanup until that is resolved"
        return {Critical(f"{status.node_id} {waits}"): "" for status in statuses.values() if status.cleanups_held}
    digests = ", ".join(f"{node_id} has {digest:016x}" for node_id, digest in sorted(digests_by_node(noted).items()))
    advice = "cleanup resume --all-namespaces"
    return {
        Critical(f"digests differ at entry {noted.index}: {digests}; cleanups stay paused until `{advice}`"): advice
    }


def store_space_warnings(statuses: Iterable[NodeStatus]) -> Iterator[str]:
    """Yield warnings about stores that are unsafe or nearly full, and about trash purges that fail.

    A store's *floor* is the free space below which its trash is purged early. While that purging works, the trash
    counts as free space.
    """
    reports = [(status.node_id, space) for status in statuses for space in status.spaces]
    yield from dict.fromkeys(f"{node_id}: {space.warning}" for node_id, space in reports if space.warning)
    enlarge = pods.choose_remedy("enlarge its disk", in_pod=pods.EXPAND_CLAIM)
    for title, space in merge_space_reports(reports):
        free = space.free_bytes
        floor = space.floor_bytes
        trash = space.trash_bytes
        is_purged_in_time = 0 < floor <= 2 * free and not space.purge_problem
        room = free + (trash or 0) if is_purged_in_time else free
        left = f"{title} has {format_bytes(free)} of {format_bytes(space.total_bytes)} free"
        remedy = f"free some space, or {enlarge}"
        is_full = room < space.total_bytes * FREE_SHARE_MIN
        if _lacks_inodes(space):
            inodes = f"{title} has {space.free_inodes:,} of {space.total_inodes:,} inodes free"
            yield Critical(f"{inodes}, so it can take hardly any more files; remove some files, or {enlarge}")
        if trash is not None and free + trash < floor:
            text = (
                f"{left}, "
                f"and purging its trash cannot restore its minimum free space of {format_bytes(floor)}; {remedy}"
            )
            yield Critical(text) if is_full else text
        elif is_full:
            purge = ""
            if trash and not space.purge_problem:
                purge = f"erase the {format_bytes(trash)} in its trash (`garbagetruck trash purge --help`), "
            yield Critical(f"{left}, so it is nearly full; {purge}{remedy}")
    for title, space in merge_space_reports(each for each in reports if each[1].purge_problem):
        yield (
            f"purging the trash in {title} fails: {space.purge_problem};"
            " fix the cause, and the purge is retried automatically"
        )


def unshared_root_warnings(statuses: Iterable[NodeStatus]) -> Iterator[str]:
    """In a pod, yield a warning for each root at which the nodes see different folders.

    The nodes themselves compare their roots only once a handler is used, and no program can use such a root.
    """
    if not pods.is_in_pod():
        return
    ids_by_root: dict[str, dict[str, str]] = {}
    for status in statuses:
        for store in chain.from_iterable(stores for _, stores in status.stores):
            if store.id and store.prefix.startswith("file:"):
                ids_by_root.setdefault(store.place, {})[status.node_id] = store.id
    for root, ids in ids_by_root.items():
        if len(set(ids.values())) > 1:
            yield f"the nodes {', '.join(sorted(ids))} do not all see the same folder at {root}; {pods.SHARE_ONE_CLAIM}"


def _lacks_inodes(space: Space) -> bool:
    is_purged = space.floor_bytes > 0 and space.trash_entries > 0 and not space.purge_problem
    return space.free_inodes < space.total_inodes * (PURGED_INODES_SHARE_MIN if is_purged else FREE_SHARE_MIN)


def slow_cluster_time_warnings(statuses: Iterable[NodeStatus]) -> Iterator[str]:
    """Yield a warning if cluster time runs noticeably slower than real time."""
    for each in statuses:
        if each.clock_speed < CLOCK_SPEED_MIN:
            yield (
                f"cluster time runs at {each.clock_speed:.0%} of real time, "
                "so leases expire late and cleanups start late;"
                f" check the load and the disk of the leader, {each.node_id}, and the network between the nodes"
            )


def _build_pause_notices(machine: Queries, clock_ms: int) -> Iterator[Notice]:
    if machine.cleanups_paused:
        reason = sentences.format_pause_reason(machine.cleanups_pause_reason)
        text = f"cleanups are paused in the whole cluster: {reason or 'no reason given'}"
        yield Notice(Wait.PAUSED, text, _command(LIST, "-A"), _command(RESUME, "-A"))
    yield from _build_restore_wait_notices(machine, clock_ms)
    for each in machine.namespaces():
        if each.paused:
            reason = each.pause_reason or "no reason given"
            if stopgaps.is_pause_for_place(reason):  # its stored advice may be out of date
                reason = "a node paused them to protect a declared place during an upgrade"
            text = f"cleanups are paused in namespace {each.name}: {reason}"
            yield Notice(
                Wait.PAUSED, text, _command(LIST, "-n", each.name), _command(RESUME, "-n", each.name), each.name
            )


def _build_restore_wait_notices(machine: Queries, clock_ms: int) -> Iterator[Notice]:
    """Yield notices about cleanups that wait after a restore, because leases may have been lost.

    These waits end by themselves, so the notices are informational.
    """

    def make_notice(left_ms: int, text: str, look: str, go_on: str = "", namespace: str = "") -> Notice:
        ends_ms = 0 if machine.cleanups_paused else machine.clock_ms + left_ms
        if ends_ms:
            text += _format_end_time(ends_ms, clock_ms)
        else:
            text += f", for up to {format_remaining(left_ms)} after cleanups are resumed"
        if go_on:
            text += f"; {END_WAIT_RISK}"
        return Notice(Wait.RESTORED, text, look, go_on, namespace, ends_ms=ends_ms, severity=Severity.INFO)

    exception = ", except those of new temporary things," if machine.was_restored_recently else ""
    waits_ms = {each.name: machine.wait_left_ms(each.name) or 0 for each in machine.namespaces()}
    for_all_ms = machine.quarantine_left_ms
    if for_all_ms and for_all_ms > min(waits_ms.values(), default=for_all_ms):
        for_all_ms = None  # an operator has ended the wait of one namespace, so no wait applies to all
    if for_all_ms:  # 0 if the backup had only timer leases: the wait is then set per namespace
        text = f"the cluster was restored, so cleanups{exception} wait for holders whose leases are not in the backup"
        yield make_notice(for_all_ms, text, _command(LIST, "-A"))
    in_doubt = machine.count_in_doubt()
    for name, left_ms in waits_ms.items():
        if left_ms > (for_all_ms or 0):
            text = f"cleanups in namespace {name}{exception} wait for tickets and timers that the restore may have lost"
            go_on = "" if name in in_doubt else _format_end_wait_command("-n", name)
            yield make_notice(left_ms, text, _command("cleanup preview", "-n", name), go_on, name)


def _build_lost_keep_notices(machine: Queries, may_name: Callable[[str], bool]) -> Iterator[Notice]:
    """Yield a notice for each namespace with resources "in doubt": a restore may have lost a request to keep them.

    If several namespaces are affected, a reader who can see all namespaces first gets one notice that covers them all.
    """
    counts = {name: number for name, number in machine.count_in_doubt().items() if number}
    if len(counts) > 1 and may_name(""):
        text = f"{len(counts)} namespaces have {counted(sum(counts.values()), 'thing')} in doubt"
        is_wait_over = all(machine.wait_left_ms(each.name) is None for each in machine.namespaces())
        yield _build_lost_keep_notice(machine, "", text, is_wait_over=is_wait_over)
    for name, number in counts.items():
        text = f"namespace {name} has {counted(number, 'thing')} in doubt"
        yield _build_lost_keep_notice(machine, name, text, is_wait_over=machine.wait_left_ms(name) is None)


def _build_lost_keep_notice(machine: Queries, name: str, text: str, *, is_wait_over: bool) -> Notice:
    """Build the notice about resources for which a restore may have lost a request to keep them.

    An empty `name` means all namespaces.

    The notice suggests the `--end-wait` command only once the waiting period after the restore has run out. If the
    command were run earlier, it would also cause the deletion of files whose tickets the restore has lost.
    """
    scope = ("-n", name) if name else ("-A",)
    text += (
        ", because the restore may have lost keeps; keep them all, or find the ones that you need with scan"
        " --references and keep those (see `garbagetruck docs disaster-recovery`)"
    )
    if machine.recorded_places():
        text += ", but not the files that rows hold, which are safe, and would outlive their rows if you kept all"
    go_on = ""
    if is_wait_over:
        text += f"; {END_WAIT_RISK}"
        go_on = _format_end_wait_command(*scope)
    look = _command("resource list", *scope, "--state", "in_doubt")
    return Notice(Wait.RESTORED, text, look, go_on, name, keep_all=format_keep_all_pipeline(name))


def _format_end_wait_command(*scope: str) -> str:
    return _command(RESUME, *scope, "--end-wait", "--reason", "not needed")


def _build_silent_holder_notices(machine: Queries, clock_ms: int) -> Iterator[Notice]:
    """Yield notices about silent holders, which have stopped renewing but are not known to have exited.

    An operator has to act only if the silence suggests a network failure. The brake would reveal such a failure only
    once the holders' leases expire, so these notices report it earlier.
    """
    silences = _group_by_namespace(machine.silent_sessions())
    idle = _group_by_namespace(machine.silent_idle_holders())
    together = machine.count_holders_silent_together()
    for name in sorted({*silences, *idle}):
        machines = group_by_host(silences[name])
        if name in together or FLEET in together:
            simultaneous = together.get(name) or f"{together[FLEET]} across all namespaces"
            yield _summarise_silent_holders(machine, silences[name], idle[name], clock_ms, cut=str(simultaneous))
        elif len(machines) > SILENCES_SHOWN_MAX:
            yield _summarise_silent_holders(machine, silences[name], [], clock_ms)
        for sessions in machines[:SILENCES_SHOWN_MAX]:
            yield _build_silent_machine_notice(sessions[:SESSIONS_NAMED_MAX], clock_ms)


def _group_by_namespace(silent: Iterable[SilentT]) -> defaultdict[str, list[SilentT]]:
    found = defaultdict(list)
    for each in silent:
        found[each.namespace].append(each)
    return found


def _summarise_silent_holders(
    machine: Queries, sessions: list[Silence], idle: list[IdleLoss], clock_ms: int, *, cut: str = ""
) -> Notice:
    """Build one notice that summarises the silent holders of a namespace.

    `cut` is given if a network failure is suspected. It is a phrase that says how many holders went silent at the same
    time.
    """
    silent: list[Silence | IdleLoss] = [*sessions, *idle]
    name = silent[0].namespace
    holders = {each.holder for each in silent}
    text = f"{counted(len(holders), 'holder')} of namespace {name} went silent without exiting"
    severity = Severity.INFO
    if cut:
        text += f"; {cut} did so at the same time, which suggests a network failure"
        is_long = clock_ms - median(each.heard_ms for each in silent) >= SILENT_MS_MAX
        severity = Severity.CRITICAL if is_long else Severity.WARNING
    ends_ms = min((each.until_ms for each in sessions), default=0)
    if ends_ms:
        text += f"; the first of them loses its leases in {format_remaining(max(0, ends_ms - clock_ms))}"
    else:
        ends_ms = max(map(machine.awaited_until_ms, idle))
        text += f"; one of them is {min(holders)}, and none had a lease{_format_end_time(ends_ms, clock_ms)}"
    look = _command("session list", "-n", name)
    return Notice(Wait.SILENT, text, look, namespace=name, ends_ms=ends_ms, severity=severity)


def _build_silent_machine_notice(sessions: list[Silence], clock_ms: int) -> Notice:
    """Build the notice for the silent sessions of one machine, with the command that closes them."""
    name = sessions[0].namespace
    holders = sorted({each.holder for each in sessions})
    ends_ms = min(each.until_ms for each in sessions)
    later = ", or later while its stream stays open" if any(each.has_stream for each in sessions) else ""
    verb = "has" if len(holders) == 1 else "have"
    text = (
        f"{', '.join(holders)} in namespace {name} {verb} been silent for"
        f" {format_remaining(clock_ms - sessions[-1].heard_ms)} in {counted(len(sessions), 'session')}; the leases"
        f" stay, because the program may only be paused or disconnected{_format_end_time(ends_ms, clock_ms)}{later};"
        f" {CLOSE_IF_SILENT_RISK}"
    )
    only_holder = [f"--holder={holders[0]}"] if len(holders) == 1 else []
    look = _command("session list", "-n", name, *only_holder)
    go_on = _command(CLOSE_IF_SILENT, "-n", name, *argument_words(*(each.session_id for each in sessions)))
    return Notice(Wait.SILENT, text, look, go_on, name, ends_ms=ends_ms, severity=Severity.INFO)


def _build_locked_orphan_notices(machine: Queries, clock_ms: int, may_name: Callable[[str], bool]) -> Iterator[Notice]:
    """Yield a notice for each namespace with orphans whose files are still locked long after their last lease ended."""
    # An erasure has a notice of its own, and `cleanup now` does not overrule a lock for it.
    locked = (each for each in machine.long_locked_orphans() if not each.erasure_id)
    for name, group in groupby(sorted(locked, key=attrgetter("namespace")), attrgetter("namespace")):
        oldest, *others = group
        is_named = may_name(name)
        subject = oldest.name if is_named else "a thing"
        more = f", and so are {len(others)} more" if others else ""
        text = (
            f"{subject} in namespace {name} is still locked, {format_remaining(clock_ms - oldest.orphaned_ms)} after"
            f" its last lease ended{more}. A program is still inside its `with` block, or its child process is still"
            f" running; end that process. If you force the cleanup instead, the thing is deleted, {IN_USE_RISK}"
        )
        go_on = ""
        if is_named:
            go_on = _command("cleanup now", "-n", name, "--reason", "not in use", *argument_words(oldest.name))
        yield Notice(Wait.NOT_YET, text, _command(LIST, "-n", name, "--outcome", "not_yet"), go_on, name)


def _build_erasure_notice(waiting: list[Erasure], clock_ms: int, may_name: Callable[[str], bool]) -> Notice:
    """Build the notice for the erasures of one namespace that have waited for a while. The oldest comes first."""
    oldest = waiting[0]
    name = oldest.namespace
    age_ms = clock_ms - oldest.requested_ms
    number = counted(len(waiting), "overdue erasure")
    text = f"namespace {name} has {number}; the oldest has waited for {format_remaining(age_ms)}"
    look = _command("resource list", "-n", name, "--state", ERASING)
    if may_name(name):
        text += f", and is that of {oldest.name}"
        if len(waiting) > 1:
            text += f"; `resource list --state {ERASING}` lists them all"
        look = _command("resource explain", "-n", name, *argument_words(oldest.name))
    severity = Severity.WARNING if age_ms > OVERDUE_MS_MAX else Severity.INFO
    return Notice(Wait.ERASURE, text, look, namespace=name, severity=severity)


def _build_brake_notices(machine: Queries, clock_ms: int) -> Iterator[Notice]:
    """Yield a notice for each brake that is engaged, or that was released but still delays cleanups."""
    cut_off = machine.count_cut_off_holders()

    def brake_severity(scope: str) -> Severity:
        if not machine.brake_needs_operator(scope):
            return Severity.INFO
        is_long_cut = scope in cut_off and clock_ms - machine.missing_since_ms(scope) >= SILENT_MS_MAX
        return Severity.CRITICAL if is_long_cut else Severity.WARNING

    fleet = machine.fleet_brake
    if fleet is not None and fleet.engaged:
        yield _build_cluster_brake_notice(machine, fleet, clock_ms, brake_severity(FLEET))
    elif fleet is not None and fleet.cleanups_not_before_ms > clock_ms:
        ends_ms = fleet.cleanups_not_before_ms
        text = f"the brake of the whole cluster {BRAKE_RELEASED}{_format_end_time(ends_ms, clock_ms)}"
        yield Notice(Wait.FLEET_BRAKE, text, _command(LIST, "-A"), ends_ms=ends_ms, severity=Severity.INFO)
    for each in machine.namespaces():
        if each.brake_engaged:
            yield _build_namespace_brake_notice(machine, each, clock_ms, brake_severity(each.name))
        elif each.cleanups_not_before_ms > clock_ms:
            ends_ms = each.cleanups_not_before_ms
            text = f"the brake of namespace {each.name} {BRAKE_RELEASED}{_format_end_time(ends_ms, clock_ms)}"
            look = _command(LIST, "-n", each.name)
            yield Notice(Wait.BRAKE, text, look, namespace=each.name, ends_ms=ends_ms, severity=Severity.INFO)


def _build_cluster_brake_notice(machine: Queries, fleet: FleetBrake, clock_ms: int, severity: Severity) -> Notice:
    ends_ms = machine.fleet_brake_ends_ms
    text = f"the brake of the whole cluster is engaged: {fleet.reason}{machine.count_missing_holders().reason_suffix}"
    if scaled_in := machine.scaled_in_namespaces(FLEET):
        text += f"; in {counted(len(scaled_in), 'namespace')}, {SCALED_IN}"
    elif ends_ms:
        text += (
            "; cleanups after expired leases are paused, in each namespace for at most the time limit of that"
            " namespace's brake"
        )
    text += f"; {RELEASE_BRAKE_RISK}{_format_end_time(ends_ms, clock_ms)}"
    go_on = _command(RESUME, "-A", *RELEASE_BRAKE)
    return Notice(Wait.FLEET_BRAKE, text, _command(LIST, "-A"), go_on, ends_ms=ends_ms, severity=severity)


def _build_namespace_brake_notice(machine: Queries, namespace: Namespace, clock_ms: int, severity: Severity) -> Notice:
    name = namespace.name
    ends_ms = machine.brake_ends_ms(namespace)
    reason = sentences.format_brake_reason(namespace.brake_reason)
    text = f"the brake of namespace {name} is engaged: {reason}{machine.count_missing_holders(name).reason_suffix}"
    if machine.scaled_in_namespaces(name):
        text += f"; {SCALED_IN}"
    elif ends_ms:
        text += f"; cleanups after expired leases are paused for up to {format_remaining(namespace.brake_wait_ms_max)}"
    text += f"; {RELEASE_BRAKE_RISK}{_format_end_time(ends_ms, clock_ms)}"
    go_on = _command(RESUME, "-n", name, *RELEASE_BRAKE)
    return Notice(Wait.BRAKE, text, _command(LIST, "-n", name), go_on, name, ends_ms=ends_ms, severity=severity)


def _build_missing_worker_notice(handler: str, number: int, *, discards: bool) -> Notice:
    text = (
        f"the handler {handler} has no worker for {counted(number, 'cleanup')};"
        " its cleanups continue when a worker connects"
    )
    if discards:
        text += ", or are discarded once their host has been absent for the handler's absent_max"
    severity = Severity.INFO if discards else Severity.WARNING
    return Notice(Wait.NO_WORKER, text, _command("handler list"), handler=handler, severity=severity)


def _build_open_breaker_notices(machine: Queries, clock_ms: int) -> Iterator[Notice]:
    for each in machine.breakers():
        text = f"the breaker of handler {each.handler} is open: {each.reason}; it closes when a trial cleanup succeeds"
        if each.trial_ms > clock_ms:
            text += f", and the next trial is in {format_remaining(each.trial_ms - clock_ms)}"
        go_on = _command("cleanup close-breaker", *argument_words(each.handler))
        yield Notice(Wait.BREAKER, text, _format_list_cleanups_command(each.handler), go_on, handler=each.handler)


def _build_unfinished_cleanup_notices(machine: Queries) -> Iterator[Notice]:
    """Yield notices about single cleanups that cannot finish, such as dead letters."""
    for name in (each.name for each in machine.namespaces()):
        usage = machine.usage(name)
        yield from _build_refused_holder_notices(machine, name, usage)
        if number := usage.contains_kept:
            text = (
                f"namespace {name} has {counted(number, 'orphan')} whose target contains something kept; the "
                "preview shows how to erase or forget each one"
            )
            yield Notice(Wait.CONTAINS_KEPT, text, _command("cleanup preview", "-n", name), namespace=name)
        if usage.dead_letters:
            yield _build_dead_letter_notice(machine, name, usage.dead_letters)


def _build_postponed_notices(machine: Queries) -> Iterator[Notice]:
    summary = machine.summary()
    if summary.postponed:
        text = f'handlers say "not yet" to {counted(summary.postponed, "cleanup")}'
        if summary.postponed_long:
            text += f", to {summary.postponed_long} of them for more than {format_remaining(LONG_MS)}"
        look = _command(LIST, "-A", "--outcome", "not_yet")
        yield Notice(Wait.NOT_YET, f"{text}; those cleanups are retried automatically", look, severity=Severity.INFO)


def _build_refused_holder_notices(machine: Queries, name: str, usage: NamespaceUsage) -> Iterator[Notice]:
    """Yield notices about resources that the cluster put on hold because access control refused a holder or a keep."""
    if number := usage.refused_leases:
        text = (
            f"namespace {name} protects {counted(number, 'resource')} whose holders were denied access; remove the "
            f"hold {REFUSED_HOLD} once the holders have their leases back"
        )
        if machine.was_restored_recently:
            text += (
                "; if the restore lost a holder's ticket, that holder gets no lease back, so wait until it has finished"
            )
        text += f"; {UNHOLD_RISK}"
        look = _command("resource list", "-n", name, "--hold", REFUSED_HOLD)
        go_on = _command("resource unhold", "-n", name, "--hold", REFUSED_HOLD)
        yield Notice(Wait.HOLDER_REFUSED, text, look, go_on, name, severity=Severity.CRITICAL)
    if number := usage.refused_keeps:
        text = (
            f"namespace {name} has {counted(number, 'resource')} with the hold {KEEP_REFUSED_HOLD}, because a keep "
            f"was refused; keep each with `garbagetruck lease exec NAME -n {name} --ttl 30s --existing "
            "--keep-resource -- true`, which removes the hold"
        )
        look = _command("resource list", "-n", name, "--hold", KEEP_REFUSED_HOLD)
        yield Notice(Wait.HOLDER_REFUSED, text, look, namespace=name, severity=Severity.CRITICAL)


def _build_dead_letter_notice(machine: Queries, name: str, number: int) -> Notice:
    advice = "fix the errors, then retry"
    flag = "--all"
    oldest = machine.cleanups(name, (ResourceState.DEAD_LETTER,), 0, DEAD_LETTERS_READ_MAX).items
    if any(sentences.is_target_moved_error(each.last_error) for each in oldest):
        # A retry without --retarget would fail again.
        advice = "a target has moved; check that its data is at the new location, then retry"
        flag = "--retarget"
    go_on = _command("cleanup retry", "-n", name, flag)
    folders = sum(sentences.is_folder_in_place_error(each.last_error) for each in oldest if not each.erasure_id)
    discard = "a folder in or around a place is never deleted, so end its cleanup with `cleanup discard`"
    if folders == number:
        advice = discard
        go_on = ""
    elif folders:
        advice += f"; but {discard}"
    text = f"namespace {name} has {counted(number, 'dead letter')}; {advice}"
    look = _command(LIST, "-n", name, "--state", "dead_letter")
    return Notice(Wait.DEAD_LETTER, text, look, go_on, name)


def _format_list_cleanups_command(handler: str) -> str:
    return _command(LIST, "-A", *flag_words("--handler", handler))


def _command(name: str, *words: str) -> str:
    """Return a command as a notice's field carries it. `name` is fixed text, and each of `words` is one word."""
    return encode_words((PROGRAM, *name.split(), *words))


def _format_end_time(ends_ms: int, clock_ms: int) -> str:
    """Return a clause that says when the wait ends by itself, or "" if `ends_ms` is 0."""
    return f"; this ends by itself in {format_remaining(max(0, ends_ms - clock_ms))}" if ends_ms else ""
