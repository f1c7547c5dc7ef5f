"""The leader's cleanup executor, which picks due cleanups and starts attempts at them while slots are free.

A *slot* is the permission to run one attempt. `scheduling.py` has the limits and the fair order.

Invariants (I1, I4, I8):

- Attempts never exceed the slots, in total or for one handler, and never start faster than a handler's rate. Attempts
  that run on workers have separate limits (`workers/dispatch.py`). A fast handler of `PACED_KINDS` without
  configured slots may run more attempts, as far as its `Pace` allows.
- An attempt that waits for the database of a place may lend its slot to others (`SlotLoans`). It then goes on even if
  no slot is free, so the limits can be exceeded briefly.
- While clients are writing, a handler's backlog is cleaned in small steps, unless the backlog grows or a disk has less
  free space than its configured floor.
- Cleanups that become due one after another start together, at most `ROUND_NS` late. Those of workers do not wait,
  and neither do those that `erase` or `cleanup now` has ordered.
- A resource has at most one attempt at a time.
- The backlog is read only as far as attempts start, so a long backlog costs nothing extra.
- A cleanup whose handler is unknown or disabled on this node is never claimed. An unknown handler is logged once
  per term as leader.
- No claim is proposed and no deletion begins after `stopped_leading`.

This module does not deal with the steps inside an attempt, or with how claims are replicated.
"""

import asyncio
import contextlib
import random
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from itertools import chain, takewhile
from typing import NamedTuple

import structlog

from garbagetruck.base.object_stores import OBJECT_STORES
from garbagetruck.base.pacing import sleep_in_step
from garbagetruck.base.units import NS_PER_S
from garbagetruck.cluster.cleanup.attempt import Attempt, AttemptContext, Next
from garbagetruck.cluster.cleanup.breaker import FailureWatch
from garbagetruck.cluster.cleanup.handler_list import HandlerList
from garbagetruck.cluster.cleanup.ledger import Ledger, ProposalError
from garbagetruck.cluster.cleanup.meter import CleanupMeter, NullMeter
from garbagetruck.cluster.cleanup.pipeline import Pipeline
from garbagetruck.cluster.cleanup.references.gate import Gate
from garbagetruck.cluster.cleanup.references.surveyors import Surveyors
from garbagetruck.cluster.cleanup.registry import HandlerRegistry, Registered
from garbagetruck.cluster.cleanup.scheduling import SMALL_STEP, STEP_S_MAX, Backlog, Pace, Rates, Rounds, Slots, Turns
from garbagetruck.cluster.cleanup.workers.absences import AbsenceWatch
from garbagetruck.cluster.cleanup.workers.dispatch import PATROL_EVERY_S, Dispatcher
from garbagetruck.cluster.cleanup.workers.handler import WorkerHandler
from garbagetruck.cluster.cleanup.workers.roster import Roster
from garbagetruck.cluster.config.executor import ExecutorSettings
from garbagetruck.cluster.handlers.file.floor import is_below_free_space_minimum
from garbagetruck.cluster.handlers.settings import SLOTS_MAX
from garbagetruck.cluster.machine.cleaning import round_robin
from garbagetruck.cluster.machine.records import Resource, ResourceKey
from garbagetruck.cluster.machine.records.operations import OpenBreaker

BUSY_POLL_S = 0.002
PACED_KINDS = ("file", *(each.kind for each in OBJECT_STORES))
"""The kinds of built-in handler whose speed is measured."""
QUICK_S = 1.0
"""A handler of `PACED_KINDS` counts as fast if it finishes and reports a group of cleanups within this time.

A fast handler may run more concurrent attempts than its normal limit.
"""

_log = structlog.get_logger(__name__)


@dataclass(slots=True)
class _Leadership:
    """The executor's state for one term of this node as leader."""

    epoch: int
    context: AttemptContext = field(init=False)
    pipeline: Pipeline = field(init=False)
    gate: Gate | None = None
    over: bool = False
    draining: bool = False
    wake: asyncio.Event = field(default_factory=asyncio.Event)
    idle: bool = False
    """True if cleanups are waiting, but the last scheduling pass could not start any."""
    next_round: asyncio.TimerHandle | None = None
    """The timer that wakes the dispatch loop for cleanups that wait for their handler's next round."""
    unknown_handlers: set[str] = field(default_factory=set)
    """The unknown handlers that have already been logged."""
    loops: set[asyncio.Task[None]] = field(default_factory=set)
    opening: set[str] = field(default_factory=set)
    """The handlers whose circuit breaker this leader has proposed to open, while the proposal is still pending."""
    groups: set[asyncio.Task[None]] = field(default_factory=set)
    """The tasks that each run one group of cleanup attempts. Every running attempt belongs to one of these tasks."""
    backlogs: dict[str, Backlog] = field(default_factory=dict)
    """The throttling state of each handler that has more than `SMALL_STEP` cleanups waiting."""


class _Started(NamedTuple):
    """The bookkeeping for a running attempt, which the executor needs when the attempt ends."""

    key: ResourceKey
    handler: str
    release: Callable[[], None]
    at_ns: int


class CleanupExecutor:
    """Starts attempts at due cleanups while this node is the leader. Runs on the node's main loop.

    The caller must start the registry of handlers before the node first leads, and stop the registry only after calling
    `stop`.

    `node_id` identifies the executor in claims. `monotonic_ns` must include suspended time (`CLOCK_BOOTTIME`), because
    a claim also expires while the host sleeps. `on_fatal` stops the node after a bug in the executor; it may be called
    more than once. Without `surveyors`, the executor knows no place whose files are held by rows.
    """

    def __init__(
        self,
        *,
        node_id: str,
        ledger: Ledger,
        registry: HandlerRegistry,
        settings: ExecutorSettings,
        monotonic_ns: Callable[[], int],
        random: random.Random,
        on_fatal: Callable[[BaseException], None],
        meter: CleanupMeter | None = None,
        surveyors: Surveyors | None = None,
    ) -> None:
        self._surveyors = surveyors
        self._ledger = ledger
        self._registry = registry
        self._settings = settings
        self._on_fatal = on_fatal
        self._meter = meter or NullMeter()
        self._watch = FailureWatch(settings.breaker, monotonic_ns)
        self._node_id = node_id
        self._monotonic_ns = monotonic_ns
        self._random = random
        self._slots = Slots(settings.slots_max, {}, settings.file_attempts_max)
        self._rates = Rates({}, monotonic_ns)
        self._rounds = Rounds(monotonic_ns)
        self._running: Counter[str] = Counter()
        """The number of running attempts for each handler."""
        self._running_max: dict[str, int] = {}
        """The current limit on running attempts for each handler whose backlog is being throttled."""
        self._started: dict[Attempt, _Started] = {}
        self._changed: set[str] = set()
        """The handlers for which an attempt has started or ended in this iteration of the event loop."""
        self._paces: dict[str, Pace] = {}
        """The measured speed of each built-in handler of `PACED_KINDS` whose concurrency is not configured.

        A fast one may exceed its normal concurrency limit.
        """
        self.roster = Roster(registry, self._wake_dispatch_loop)
        self.absences = AbsenceWatch(ledger, registry, self.roster)
        self._dispatcher = Dispatcher(
            ledger=ledger,
            registry=registry,
            roster=self.roster,
            absences=self.absences,
            observe_timeout_s=settings.observe_timeout_ms / 1_000,
            monotonic_ns=monotonic_ns,
        )
        self.listing = HandlerList(ledger, registry, self.roster, self._dispatcher, self._running.__getitem__)
        self._turns = Turns()
        self._busy: set[ResourceKey] = set()
        """The resources that must not get a new attempt, because one is running or they are waiting before a retry."""
        self._resting: dict[ResourceKey, asyncio.TimerHandle] = {}
        self._leadership: _Leadership | None = None
        self._ending: set[asyncio.Task[None]] = set()
        """The tasks from earlier terms as leader that were cancelled but have not finished yet."""
        registry.on_enabled = self._update_handler_limits
        registry.may_delete_in = lambda namespace: ledger.is_leading() and not ledger.is_paused(namespace)
        self._update_handler_limits()

    @property
    def unknown_handlers(self) -> Mapping[str, int]:
        """The number of waiting cleanups for each handler that is not registered here. Empty unless this node leads."""
        if self._leadership is None or not (waiting := self._ledger.waiting_counts()):
            return {}
        return {name: count for name, count in waiting.items() if not self._registry.find(name)}

    @property
    def running(self) -> int:
        """The number of running attempts, including those that are being cancelled."""
        return len(self._started)

    def started_leading(self, epoch: int) -> None:
        """Start claiming and running cleanups, because this node has become the leader. Does not block."""
        assert self._leadership is None, "the previous leadership must have ended"
        leadership = self._leadership = _Leadership(epoch)
        leadership.context = AttemptContext(
            node_id=self._node_id,
            ledger=self._ledger,
            leads=lambda: not leadership.over and self._ledger.is_leading(),
            is_over=lambda: leadership.over,
            registry=self._registry,
            settings=self._settings,
            meter=self._meter,
            watch=self._watch,
            monotonic_ns=self._monotonic_ns,
        )
        if self._surveyors is not None:
            leadership.gate = Gate(
                self._surveyors,
                ledger=self._ledger,
                busy=self._busy,
                on_end=partial(self._free_resource, leadership),
                spawn=partial(self._spawn_task, leadership.groups),
                monotonic_ns=self._monotonic_ns,
            )
        leadership.pipeline = Pipeline(
            leadership.context,
            random=self._random,
            spawn=partial(self._spawn_task, leadership.groups),
            on_end=partial(self._on_attempt_ended, leadership),
            gate=leadership.gate,
        )
        self._watch.reset_counts()
        _ = self._spawn_task(leadership.loops, self._run_dispatch_loop(leadership))
        _ = self._spawn_task(leadership.loops, self._wake_on_new_work(leadership))
        _ = self._spawn_task(leadership.loops, self._run_periodic_checks(leadership))
        self.absences.started_leading()
        _ = self._spawn_task(leadership.loops, self.absences.run())
        self.roster.open(f"{epoch:x}-{self._monotonic_ns():x}")

    def stopped_leading(self, epoch: int) -> None:
        """Cancel all attempts, because this node has lost the leadership. No deletion begins after this call.

        The call does not block, and is idempotent.
        """
        del epoch
        leadership = self._leadership
        self._leadership = None
        if leadership is None:
            return
        leadership.over = True
        self._wake_for_next_round(leadership, None)
        self.roster.close()
        self._dispatcher.reset()
        for task in (*leadership.loops, *leadership.groups):
            task.cancel()
            self._ending.add(task)
            task.add_done_callback(self._ending.discard)
        for key, timer in self._resting.items():
            timer.cancel()
            self._busy.discard(key)
        self._resting.clear()

    async def drain(self, timeout_s: float) -> bool:
        """Start no more attempts in this term as leader, and wait for the running ones.

        Return False if some are still running after `timeout_s`.
        """
        leadership = self._leadership
        if leadership is None:
            return True
        leadership.draining = True
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while leadership.groups:
                    await asyncio.wait(leadership.groups)
        return not leadership.groups

    async def run_until_idle(self) -> None:
        """Start every cleanup that can start now, and return when no attempt is running or waiting before a retry."""
        while (leadership := self._leadership) is not None:
            self._dispatcher.check_for_overdue_cleanups()
            for handler in self._ledger.waiting_counts():
                self._rounds.record_work_left(handler)
            self._start_due_attempts(leadership)
            if not self._busy and not leadership.opening:
                await self.absences.scan_resources(pause_s=0)
                return
            if leadership.groups:
                await asyncio.wait(leadership.groups)
            else:
                await asyncio.sleep(BUSY_POLL_S)

    async def stop(self) -> None:
        """Stop leading, and wait up to `cancel_ms_max` for the cancelled tasks to finish. The call is idempotent."""
        if self._leadership is not None:
            self.stopped_leading(self._leadership.epoch)
        if self._ending:
            _, running = await asyncio.wait(self._ending, timeout=self._settings.cancel_ms_max / 1_000)
            if running:
                _log.error("cleanup_attempts_ignore_cancellation", attempts=self.running)

    # -- dispatch ---------------------------------------------------------------------------------------------

    def _update_handler_limits(self) -> None:
        """Update the concurrency limits, rate limits and speed trackers to match the registry's current handlers."""
        found = {name: each for name in self._registry.names if (each := self._registry.find(name)) is not None}
        self._slots.set_handler_limits(
            {
                name: each.settings.slots_max
                for name, each in found.items()
                if not isinstance(each.handler, WorkerHandler)
            }
        )
        self.absences.reload_options()
        self._rates.set_rates({name: each.settings.rate for name, each in found.items()})
        self._paces = {
            name: Pace(QUICK_S)
            for name, each in found.items()
            if each.built_in and each.settings.kind in PACED_KINDS and each.settings.slots_max is None
        }
        self._wake_dispatch_loop()

    async def _run_periodic_checks(self, leadership: _Leadership) -> None:
        """Periodically lift the throttling of handlers that are low on disk space, and check for missing workers."""
        while True:
            await sleep_in_step(PATROL_EVERY_S)
            for handler, backlog in leadership.backlogs.items():
                found = self._registry.find(handler)
                if found and found.built_in and any(map(is_below_free_space_minimum, found.handler.list_space())):
                    backlog.suspend_throttling(2 * PATROL_EVERY_S, self._monotonic_ns() / NS_PER_S)
            if self._dispatcher.check_for_overdue_cleanups():
                self._wake_dispatch_loop()

    async def _wake_on_new_work(self, leadership: _Leadership) -> None:
        """Wake the dispatch loop whenever a cleanup may have become claimable."""
        while True:
            if leadership.idle:
                await asyncio.sleep(self._settings.idle_pause_ms / 1_000)
            await self._ledger.wait_for_work()
            leadership.wake.set()

    async def _run_dispatch_loop(self, leadership: _Leadership) -> None:
        """Start attempts whenever the executor is woken, or a rate limit allows the next one."""
        while True:
            leadership.wake.clear()
            self._start_due_attempts(leadership)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(self._rates.seconds_until_next_token()):
                    await leadership.wake.wait()

    def _start_due_attempts(self, leadership: _Leadership) -> None:
        """Start as many attempts as the limits allow, in fair order."""
        leadership.idle = False
        if leadership.over or leadership.draining or not self._ledger.is_leading():
            return
        waiting = self._ledger.waiting_counts()
        if waiting:
            self._log_unknown_handlers(leadership)
        if len(self._resting) >= self._settings.resting_max:
            return
        running = self.running
        before = self._throttle_backlogs(leadership, waiting)
        self._start_worker_attempts(leadership, waiting)
        if waiting and self._slots.free:
            self._start_rounds(leadership, waiting)
            leadership.idle = self.running == running
        for handler, backlog in leadership.backlogs.items():
            if started := self._running[handler] - before[handler]:
                backlog.record_step(waiting[handler] - started, self._monotonic_ns() / NS_PER_S)
                asyncio.get_running_loop().call_later(STEP_S_MAX + BUSY_POLL_S, self._wake_dispatch_loop)

    def _throttle_backlogs(self, leadership: _Leadership, waiting: Mapping[str, int]) -> dict[str, int]:
        """While clients are writing, limit the running attempts of each handler that has a backlog.

        Return the current number of running attempts for each handler that has a backlog.
        """
        known = leadership.backlogs
        leadership.backlogs = {}
        self._running_max = {}
        running = {}
        for handler, count in waiting.items():
            if count > SMALL_STEP:
                backlog = leadership.backlogs[handler] = known.get(handler) or Backlog()
                running[handler] = self._running[handler]
                now_s = self._monotonic_ns() / NS_PER_S
                step = backlog.compute_attempts_to_start(
                    count, self._count_attempts_since(handler, now_s - STEP_S_MAX), now_s
                )
                if self._ledger.has_recent_client_writes():
                    self._running_max[handler] = min(running[handler] + step, SLOTS_MAX)
        return running

    def _count_attempts_since(self, handler: str, since_s: float) -> int:
        """Return how many of the handler's running attempts started after `since_s`."""
        latest = takewhile(lambda each: each.at_ns > since_s * NS_PER_S, reversed(self._started.values()))
        return sum(each.handler == handler for each in latest)

    def _start_rounds(self, leadership: _Leadership, waiting: Mapping[str, int]) -> None:
        """Start the due cleanups of each handler whose next round may begin, and set a timer for the others."""
        # A handler starts attempts only while it is below its normal concurrency limit, even if it may exceed that.
        # New attempts therefore start together in one group, instead of staying scattered over small groups.
        delays_s = {
            each: self._seconds_until_round(each, waiting[each])
            for each in self._registry.names
            if each in waiting and self._has_slot_and_may_start(each)
        }
        self._wake_for_next_round(leadership, min(filter(None, delays_s.values()), default=None))
        before = {each: self._running[each] for each, delay_s in delays_s.items() if not delay_s}
        if before:
            self._start_local_attempts(leadership, before)
        for handler, running in before.items():
            if self._running[handler] > running:
                self._rounds.record_round(handler)
            if not self._has_slot_and_may_start(handler):
                self._rounds.record_work_left(handler)

    def _seconds_until_round(self, handler: str, due: int) -> float:
        """Return the time until the handler's next round. It is 0 if one of its `due` cleanups must not wait.

        A caller waits for a cleanup that it has ordered.
        """
        delay_s = self._rounds.seconds_until_next(handler, due)
        if not delay_s:
            return 0.0
        for resource in chain.from_iterable(self._ledger.waiting(handler).values()):  # fewer than `ROUND_CLEANUPS`
            is_ordered = resource.grace_ended or resource.erasure_id
            if resource.key not in self._busy and is_ordered:
                return 0.0
        return delay_s

    def _has_slot_and_may_start(self, handler: str) -> bool:
        return self._slots.has_slot(handler) and self._may_start_attempt(handler)

    def _wake_for_next_round(self, leadership: _Leadership, delay_s: float | None) -> None:
        """Replace the timer for the next round. With None, only cancel it."""
        if leadership.next_round is not None:
            leadership.next_round.cancel()
        leadership.next_round = None
        if delay_s is not None:
            leadership.next_round = asyncio.get_running_loop().call_later(delay_s + BUSY_POLL_S, leadership.wake.set)

    def _start_local_attempts(self, leadership: _Leadership, handlers: Iterable[str]) -> None:
        now_s = self._monotonic_ns() / NS_PER_S
        group_max = self._settings.file_attempts_max
        ahead = Counter(
            {handler: pace.extra_attempts_allowed(group_max, now_s) for handler, pace in self._paces.items()}
        )

        def iter_startable_resources(handler: str) -> Iterator[Resource]:
            has_room = partial(self._slots.has_room, handler, ahead[handler])
            return self._pick_resources(handler, self._ledger.waiting(handler), has_room)

        for resource in round_robin(map(iter_startable_resources, self._turns.sort_handlers(handlers))):
            assert resource.cleanup is not None, "a resource that is due must have a cleanup"
            handler = resource.cleanup.handler
            registered = self._registry.find(handler)
            assert registered is not None, "the selected cleanup's handler must be registered"
            if self._slots.take(handler, ahead[handler]):
                self._start_attempt(leadership, resource, registered, partial(self._slots.release, handler))

    def _start_worker_attempts(self, leadership: _Leadership, waiting: Mapping[str, int]) -> None:
        for handler in waiting:
            if (registered := self._registry.find(handler)) is not None:
                for match in self._dispatcher.find_matches(registered, partial(self._pick_resources, handler)):
                    self._start_attempt(leadership, match.resource, match.registered, match.release)

    def _pick_resources(
        self, handler: str, waiting: Mapping[str, Iterator[Resource]], has_room: Callable[[], bool]
    ) -> Iterator[Resource]:
        """Yield, in fair order, the waiting resources that may get an attempt, while the handler may start more."""
        if self._leadership is not None and self._leadership.gate is not None:
            waiting = self._leadership.gate.sift(waiting)
        found = self._turns.iter_in_fair_order(
            handler, waiting, lambda: has_room() and self._may_start_attempt(handler)
        )
        return (each for each in found if (each.namespace, each.name) not in self._busy)

    def _may_start_attempt(self, handler: str) -> bool:
        """Return True if the handler is enabled, and its limits and circuit breaker allow another attempt now.

        An open breaker allows one trial attempt, after all other attempts of the handler have ended.
        """
        running = self._running[handler]
        if running >= self._running_max.get(handler, SLOTS_MAX) or (running and self._ledger.has_breaker(handler)):
            return False
        return self._registry.may_start_cleanup(handler) and self._rates.allows_attempt(handler)

    def _log_unknown_handlers(self, leadership: _Leadership) -> None:
        """Log and count each unregistered handler that cleanups are waiting for, once per term as leader."""
        found = self.unknown_handlers
        for handler in found.keys() - leadership.unknown_handlers:
            leadership.unknown_handlers.add(handler)
            self._meter.handler_unknown(handler)
            _log.error(
                "cleanup_handler_unknown",
                handler=handler,
                cleanups=found[handler],
                remedy=(
                    "configure the handler here, or transfer leadership to a node that has it; "
                    "until then, the handler's cleanups wait"
                ),
            )

    def _start_attempt(
        self, leadership: _Leadership, resource: Resource, registered: Registered, release: Callable[[], None]
    ) -> None:
        """Start a cleanup attempt, for which the caller has reserved a concurrency slot or a worker.

        `release` is called to free the slot or worker when the attempt ends.
        """
        handler = registered.settings.name
        key = (resource.namespace, resource.name)
        self._rates.consume_token(handler)
        self._busy.add(key)
        self._turns.record_start(handler, resource.namespace)
        self._adjust_running_count(handler, 1)
        attempt = Attempt(resource, registered, leadership.context)
        self._started[attempt] = _Started(key, handler, release, self._monotonic_ns())
        leadership.pipeline.start(attempt)

    def _adjust_running_count(self, handler: str, change: int) -> None:
        """Add `change` to the handler's count of running attempts. Schedule an update of its metric and breaker."""
        self._running[handler] += change
        if handler not in self._changed:
            self._changed.add(handler)
            asyncio.get_running_loop().call_soon(self._update_metric_and_breaker, handler)

    def _update_metric_and_breaker(self, handler: str) -> None:
        self._changed.remove(handler)
        self._meter.slots_in_use(handler, self._running[handler])
        self._open_breaker_if_failing(handler)

    # -- ends -------------------------------------------------------------------------------------------------

    def _on_attempt_ended(self, leadership: _Leadership, attempt: Attempt, then: Next) -> None:
        key, handler, release, started_ns = self._started.pop(attempt)
        release()
        self._turns.record_end(handler, key[0])
        self._adjust_running_count(handler, -1)
        if (pace := self._paces.get(handler)) and then is Next.CLEANED:
            now_ns = self._monotonic_ns()
            pace.record_success(max(1, now_ns - started_ns) / NS_PER_S, now_ns / NS_PER_S)
        elif pace:
            pace.record_failure()
        for each in attempt.list_handlers_left(then):
            self._rounds.record_work_left(each)
        self._free_resource(leadership, key, then)

    def _free_resource(self, leadership: _Leadership, key: ResourceKey, then: Next) -> None:
        """Allow new attempts for a resource, at once or after a delay."""
        if then is Next.REST and not leadership.over:
            rest_s = self._settings.rest_ms / 1_000
            self._resting[key] = asyncio.get_running_loop().call_later(rest_s, self._end_retry_delay, key)
        else:
            self._busy.discard(key)
        if self._leadership is not None:  # as `_wake_dispatch_loop` does; this runs for every attempt
            self._leadership.wake.set()

    def _open_breaker_if_failing(self, handler: str) -> None:
        """Propose to open the handler's circuit breaker if too many of the handler's attempts fail."""
        if self._ledger.has_breaker(handler):
            # Otherwise old failures would reopen the breaker as soon as a successful attempt closes it.
            self._watch.reset_counts(handler)
            return
        leadership = self._leadership
        why = self._watch.get_reason_to_open(handler)
        if leadership is None or why is None or handler in leadership.opening:
            return
        leadership.opening.add(handler)
        _ = self._spawn_task(leadership.loops, self._open_breaker(leadership, handler, why))

    def _spawn_task(self, tasks: set[asyncio.Task[None]], work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        tasks.add(task)
        task.add_done_callback(tasks.discard)
        task.add_done_callback(self._stop_node_if_task_failed)
        return task

    async def _open_breaker(self, leadership: _Leadership, handler: str, why: str) -> None:
        settings = self._settings.breaker
        operation = OpenBreaker(handler, why, settings.pause_ms, settings.pause_ms_max)
        try:
            await self._ledger.propose((operation,))
        except ProposalError as error:
            _log.info("cleanup_breaker_not_opened", handler=handler, why=why, error=str(error))
        else:
            _log.error("cleanup_breaker_opened", handler=handler, why=why, pause_ms=settings.pause_ms)
            self._watch.reset_counts(handler)
        finally:
            leadership.opening.discard(handler)

    def _end_retry_delay(self, key: ResourceKey) -> None:
        """Allow new attempts for a resource whose delay before a retry has passed."""
        del self._resting[key]
        self._busy.discard(key)
        self._wake_dispatch_loop()

    def _wake_dispatch_loop(self) -> None:
        if self._leadership is not None:
            self._leadership.wake.set()

    def _stop_node_if_task_failed(self, task: asyncio.Task[None]) -> None:
        """If a background task raised an exception, which is a bug, cancel all cleanups and stop the node."""
        if not task.cancelled() and (error := task.exception()) is not None:
            if self._leadership is not None:
                self.stopped_leading(self._leadership.epoch)
            self._on_fatal(error)
