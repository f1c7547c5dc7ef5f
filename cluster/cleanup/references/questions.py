"""Answers questions about single files of a place, on any node: from the place's record, or from its rows."""

import asyncio
from collections.abc import Collection, Mapping
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial

from garbagetruck.base.references import Holding, Summary
from garbagetruck.cluster.cleanup.references import jobs
from garbagetruck.cluster.cleanup.references.child import JobError, RunJob, Urgent, run_here
from garbagetruck.cluster.cleanup.references.plans import Plan, build_owner, describe_rival
from garbagetruck.cluster.handlers.blocking import RunBlocking
from garbagetruck.cluster.machine.machine import Machine
from garbagetruck.cluster.references import read_summary
from garbagetruck.survey.rounds.ownership import RivalError
lazy from garbagetruck.survey.rounds.asking import Recollection
lazy from garbagetruck.survey.rounds.record import Hashes

RECORD_KEPT_S = 30.0
"""How long a node keeps a record in memory after it has read it, for a caller who asks about many files."""


@dataclass(slots=True)
class _Gathered:
    """The paths that have been asked about while an earlier question was running."""

    paths: set[str] = field(default_factory=set)
    answer: Mapping[str, str] | JobError | None = None


class Questions:
    """Runs on the node's main loop. Its methods raise `JobError`."""

    def __init__(self, machine: Machine, run_job: RunJob, run_blocking: RunBlocking) -> None:
        self._machine = machine
        self._run_job = run_job
        self._run_blocking = run_blocking
        self._recalled: tuple[Summary, Recollection] | None = None
        self._recalling = asyncio.Lock()
        self._gathered: dict[str, _Gathered] = {}
        self._asking: dict[str, asyncio.Lock] = {}

    async def recall(self, plan: Plan, paths: Collection[str]) -> dict[str, Holding]:
        summary = read_summary(self._machine.surveys_of(plan.target).summary)
        if summary is None:
            return dict.fromkeys(paths, Holding())
        async with self._recalling:
            if self._recalled is None or self._recalled[0] is not summary:
                reading = partial(_read_record, plan, plan.describe(), self._machine.survey_key(), summary)
                self._recalled = summary, await self._run_blocking(partial(run_here, reading))
                asyncio.get_running_loop().call_later(RECORD_KEPT_S, self._forget_record)
            recollection = self._recalled[1]
        return {path: recollection.recall(path) for path in paths}

    async def ask_rows(self, plan: Plan, paths: Collection[str]) -> dict[str, str]:
        """Return a column for each path that a row names. One reading serves all who have asked before it begins."""
        gathered = self._gathered.setdefault(plan.target, _Gathered())
        gathered.paths.update(paths)
        async with self._asking.setdefault(plan.target, asyncio.Lock()):
            if self._gathered.get(plan.target) is gathered:
                del self._gathered[plan.target]
            if gathered.answer is None:
                gathered.answer = await self._ask_rows(plan, gathered.paths)
        if isinstance(gathered.answer, JobError):
            raise gathered.answer
        return {path: gathered.answer[path] for path in paths if path in gathered.answer}

    async def _ask_rows(self, plan: Plan, paths: Collection[str]) -> Mapping[str, str] | JobError:
        owner = build_owner(self._machine, plan.target)
        try:
            answer = await self._run_job(Urgent(jobs.ask_rows, plan.describe(), plan.declarations, owner, paths))
        except JobError as error:
            return error
        return JobError(describe_rival(str(answer), plan.handler)) if isinstance(answer, RivalError) else answer

    def _forget_record(self) -> None:
        self._recalled = None


def _read_record(plan: Plan, openers: jobs.Openers, key: bytes, summary: Summary) -> Recollection:
    with closing(openers.store()) as store:
        return Recollection(store.read_record(), Hashes(key, plan.target), plan.declarations, summary)
