"""`Surveyor`, which has one place surveyed for the leader, and knows what the last survey means for each resource.

Invariants (I19):

- Nothing follows from a survey until the cluster has noted it.
- A file goes only on the last survey, while that is fresh, and if it began after the last lease and the last pause.
- A survey that fails ends what the one before it has allowed.
"""

import asyncio
import secrets
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from itertools import batched

import msgspec
import structlog

from garbagetruck.base.references import Standing
from garbagetruck.base.units import DAY_MS, NS_PER_MS
from garbagetruck.cluster.cleanup.ledger import CleanupOperation, Ledger, ProposalError
from garbagetruck.cluster.cleanup.references import jobs, naming, rulings, schedule
from garbagetruck.cluster.cleanup.references.child import JobError, RunJob
from garbagetruck.cluster.cleanup.references.handover import Handover
from garbagetruck.cluster.cleanup.references.plans import Plan, build_owner
from garbagetruck.cluster.cleanup.references.rulings import NEXT_SURVEY, Course, Ruling
from garbagetruck.cluster.cleanup.references.tracked import Life, Tracked, find_tracked, get_life, is_made_by_survey
from garbagetruck.cluster.cleanup.registry import HandlerRegistry
from garbagetruck.cluster.config.executor import GROUP_MAX
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.machine.records import Resource, ResourceKey, ResourceState
from garbagetruck.cluster.machine.records.operations import (
    EndPostponement,
    NoteRival,
    NoteSurvey,
    SetSurveyKey,
    WithdrawOrphan,
)
from garbagetruck.cluster.machine.records.outcomes import Refused
from garbagetruck.cluster.references import read_summary
from garbagetruck.survey.rounds.orders import Order, Report
from garbagetruck.survey.rounds.ownership import RivalError

KEY_BYTES = 32

_log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class Context:
    """What the surveyors of a node share."""

    machine: Machine
    ledger: Ledger
    registry: HandlerRegistry
    run_job: RunJob
    boottime_ns: Callable[[], int]
    counts: Counter[tuple[str, str]]
    """How many files were held, handed over and brought back, by the place's target and that word."""


@dataclass(slots=True, kw_only=True)
class _Last:
    """The last survey, if this surveyor has taken it."""

    report: Report
    lives: dict[ResourceKey, Life]
    pauses: object
    """What `Surveyor._describe_pauses` returned before it began."""
    namespaces: tuple[str, ...]
    ended_ns: int


class Surveyor:
    """Lasts for as long as this node leads, and the plan stays the same. Runs on the main loop."""

    def __init__(self, plan: Plan, context: Context) -> None:
        self.plan = plan
        self.handover = Handover(plan, machine=context.machine, ledger=context.ledger, registry=context.registry)
        self.problem = ""
        """Why the latest survey has failed, with the remedy."""
        self._context = context
        self._machine = context.machine
        self._ledger = context.ledger
        self._last: _Last | None = None
        self._interval_ms = schedule.find_interval_ms(plan.policy.undo_window_ms, 0)
        self._next_ms = 0
        self._failures = 0
        self._operators_word: object = None

    @property
    def next_ms(self) -> int:
        """When the next survey is due, in cluster time. That is at once after an operator's word, or after a pause."""
        last = self._last
        is_after_pause = last is not None and last.pauses != self._describe_pauses(last.namespaces)
        return 0 if is_after_pause or self._operators_word != self._read_operators_word() else self._next_ms

    @property
    def last_report(self) -> Report | None:
        return None if self._last is None else self._last.report

    def describe_blockage(self) -> str:
        """Return why files do not go. A full quota stops no ruling, because every cleanup makes room."""
        last = self._last
        lacks_room = last is not None and last.report.has_more and not last.report.due and not last.report.returns
        return self.problem or (self.handover.describe_full_quota() if lacks_room else "")

    # -- Rulings ------------------------------------------------------------------------------------------------------

    def rule(self, resource: Resource) -> Ruling:
        """Return what the last survey means for a resource that has files in the place, and no erasure."""
        last = self._last
        now_ms = self._ledger.clock_ms()
        waiting = Ruling(Course.WAIT, NEXT_SURVEY, self._interval_ms, is_intended=True)
        if last is None or last.lives.get(resource.key) != get_life(resource):
            return replace(waiting, reason=self.problem or NEXT_SURVEY, is_intended=not self.problem)
        paths = naming.list_files(resource.cleanups_left, self.plan.target)
        if not all(each in last.report.verdicts for each in paths):
            return waiting
        verdicts = [last.report.verdicts[each] for each in paths]
        ruling = rulings.rule(verdicts, now_ms, is_made_by_survey=is_made_by_survey(resource))
        if ruling.course is Course.FORGET:
            return ruling
        if obstacle := self.problem or last.report.summary.obstacle:
            return replace(waiting, reason=obstacle, is_intended=False)
        if ruling.course is Course.WAIT:
            return replace(ruling, again_in_ms=max(self._interval_ms, min(ruling.again_in_ms or DAY_MS, DAY_MS)))
        return replace(ruling, needs_undo=not self.plan.policy.irreversible) if self._is_fresh(last) else waiting

    def find_sighted(self, path: str) -> tuple[int, int] | None:
        """Return the size and the version of the file that the last survey has let go at this path."""
        verdict = None if self._last is None else self._last.report.verdicts.get(path)
        return verdict.sighted if verdict is not None and verdict.standing is Standing.DUE else None

    def _is_fresh(self, last: _Last) -> bool:
        """Cluster time stands still while a machine sleeps, and the test cluster's runs ahead, so both clocks count."""
        summary = last.report.summary
        real_ms = (self._context.boottime_ns() - last.ended_ns) // NS_PER_MS
        if max(real_ms, self._ledger.clock_ms() - summary.ended_ms) > schedule.find_fresh_ms(self._interval_ms):
            return False
        is_last = read_summary(self._machine.surveys_of(self.plan.target).summary) == summary
        return is_last and last.pauses == self._describe_pauses(last.namespaces)

    def _describe_pauses(self, namespaces: tuple[str, ...]) -> object:
        """Return a value that changes with each pause and its end. A namespace gets a new revision with both."""
        machine = self._machine
        revisions = [each and each.revision for each in map(machine.namespace, namespaces)]
        return machine.cleanups_paused, machine.resume_count, revisions

    def _read_operators_word(self) -> object:
        known = self._machine.surveys_of(self.plan.target)
        return known.approved_ms, known.rival

    # -- Surveying ----------------------------------------------------------------------------------------------------

    async def survey(self, is_current: Callable[[], bool]) -> None:
        """Take one survey, and act on it for as long as `is_current` returns True."""
        began_ms = self._ledger.clock_ms()
        self._operators_word = self._read_operators_word()
        try:
            wanted_ms = await self._survey(is_current)
        except (JobError, ProposalError) as error:
            self._failures += 1
            wanted_ms = schedule.find_retry_ms(self._failures)
            self._set_problem(str(error) if isinstance(error, JobError) else self.problem)
        else:
            self._failures = 0
        took_ms = self._ledger.clock_ms() - began_ms
        self._interval_ms = schedule.find_interval_ms(self.plan.policy.undo_window_ms, took_ms)
        self._next_ms = began_ms + min(self._interval_ms, schedule.find_early_interval_ms(wanted_ms, took_ms))

    async def _survey(self, is_current: Callable[[], bool]) -> int:
        """Return how soon after its end the next survey is wanted."""
        try:
            last = await self._take_round(is_current)
        except BaseException:
            self._last = None
            raise
        self._last = last
        self._set_problem("")
        report = last.report
        self.handover.kept = []
        brought_back = await self.handover.bring_back(report.returns, is_current)
        self._context.counts[self.plan.target, "brought_back"] += brought_back
        await self._apply_rulings(last)
        tracked = len(last.lives)
        await self.handover.make_orphans(report.due if is_current() else (), partial(self._note_orphan, last))
        if brought_back:
            return 0
        namespace = self._machine.namespace(self.plan.policy.namespace)
        if len(last.lives) > tracked and namespace is not None:
            return namespace.cleanup.grace_ms_min
        is_unfinished = report.returns or (report.has_more and tracked)
        return schedule.FRESH_MS_MAX if is_unfinished else self._interval_ms

    async def _take_round(self, is_current: Callable[[], bool]) -> _Last:
        target = self.plan.target
        if not self._machine.survey_key():
            await self._propose(SetSurveyKey(secrets.token_hex(KEY_BYTES)))
        began_ms = self._ledger.clock_ms()
        began_ns = time.monotonic_ns()
        tracked = await find_tracked(target, self._machine, self._ledger)
        namespaces = tuple({self.plan.policy.namespace, *(namespace for namespace, _ in tracked.lives)})
        pauses = self._describe_pauses(namespaces)
        order = self._build_order(began_ms, tracked)
        report = await self._context.run_job(partial(jobs.take_round, self.plan.describe(), order, began_ns))
        if isinstance(report, RivalError):
            await self._propose(NoteRival(target, str(report)))
            raise JobError("another cluster has marked the place")
        if not is_current():
            raise JobError("the leader or its handlers have just changed")
        summary = report.summary
        stored = msgspec.json.encode(summary).decode()
        handler = self.plan.site.handler
        await self._propose(NoteSurvey(target, handler, order.serial, report.serial, summary.missing, stored))
        files = sum(each.files for each in summary.amounts.values())
        _log.debug("place_surveyed", place=self.plan.location, files=files, took_ms=summary.ended_ms - summary.began_ms)
        return _Last(
            report=report,
            lives=tracked.lives,
            pauses=pauses,
            namespaces=namespaces,
            ended_ns=self._context.boottime_ns(),
        )

    def _build_order(self, began_ms: int, tracked: Tracked) -> Order:
        known = self._machine.surveys_of(self.plan.target)
        return Order(
            target=self.plan.target,
            declarations=self.plan.declarations,
            policy=self.plan.policy,
            owner=build_owner(self._machine, self.plan.target),
            began_ms=began_ms,
            serial=known.serial,
            previous=read_summary(known.summary),
            approved_ms=known.approved_ms,
            missing_approved=known.missing_approved,
            leased=tracked.leased,
            ended=tracked.ended,
            orphans=tracked.orphans,
            kept=self.handover.kept,
            room=self.handover.count_room(tracked.waiting_orphans),
        )

    async def _apply_rulings(self, last: _Last) -> None:
        """Withdraw the orphans that are spared, and send the postponed cleanups that have a new ruling to the gate."""
        for keys in batched(list(last.lives), GROUP_MAX):
            by_namespace: dict[str, list[CleanupOperation]] = defaultdict(list)
            for key in keys:
                resource = self._machine.resource(*key)
                if isinstance(resource, Resource) and (operation := self._choose_operation(resource)):
                    by_namespace[resource.namespace].append(operation)
            for operations in by_namespace.values():  # a proposal serves one namespace
                await self._ledger.propose(operations)
            await asyncio.sleep(0)

    def _choose_operation(self, resource: Resource) -> CleanupOperation | None:
        ruling = self.rule(resource)
        if resource.state is ResourceState.ORPHANED and ruling.course is Course.FORGET and is_made_by_survey(resource):
            return WithdrawOrphan(*resource.key, resource.generation, ruling.reason)
        is_postponed = resource.state is ResourceState.DUE and resource.due_ms > self._ledger.clock_ms()
        answer = self._machine.handler_answer(resource)
        waits_as_before = ruling.course is Course.WAIT and answer is not None and ruling.reason in answer.because
        return EndPostponement(*resource.key, resource.generation) if is_postponed and not waits_as_before else None

    def _note_orphan(self, last: _Last, orphan: Resource) -> None:
        last.lives[orphan.key] = get_life(orphan)
        self._context.counts[self.plan.target, "handed_over"] += 1

    async def _propose(self, operation: CleanupOperation) -> None:
        (outcome,) = await self._ledger.propose([operation])
        if isinstance(outcome, Refused):
            raise JobError(outcome.message)

    def _set_problem(self, problem: str) -> None:
        if problem and problem != self.problem:
            _log.warning("references_unknown", place=self.plan.location, reason=problem, effect="its files wait")
        elif self.problem and not problem:
            _log.info("references_known", place=self.plan.location)
        self.problem = problem
