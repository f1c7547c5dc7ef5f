"""Mutants in workers, and in the leader's code that gives them tasks."""

from typing import Any

from garbagetruck.chaos.mutants.mutant import make_programs_catcher, mutant
from garbagetruck.chaos.mutants.patch import Patch
from garbagetruck.client.worker import protocol
from garbagetruck.client.worker.tasks import Task
from garbagetruck.cluster.cleanup.registry import Registered
from garbagetruck.cluster.cleanup.reports import Unanswered
from garbagetruck.cluster.cleanup.workers.assignment import Assignment
from garbagetruck.cluster.handlers.interface import CleanupResult

AFTER_ITS_CLAIM = make_programs_catcher("workers", "scratch", "slow", names="I5: .* after its claim")
SECOND_NS = 1_000_000_000


@mutant(guard="worker: Begin", breaks="I5", catcher=AFTER_ITS_CLAIM)
def a_worker_deletes_without_permission(patch: Patch) -> None:
    """A worker runs a task although the leader refused its Begin request, and the name may be in use again."""
    begin = vars(protocol)["_Worker"]._request_permission_to_begin

    async def grant_all_begins(self: Any, ids: list[str]) -> list[int]:
        return [each or self._connection.world.boottime_ns() + SECOND_NS for each in await begin(self, ids)]

    patch.setattr(vars(protocol)["_Worker"], "_request_permission_to_begin", grant_all_begins)


@mutant(guard="worker: the deadline", breaks="I5", catcher=AFTER_ITS_CLAIM)
def a_worker_ignores_its_deadline(patch: Patch) -> None:
    """A worker that was frozen after its Begin request runs its delete function even after the deadline."""
    patch.setattr(Task, "may_proceed", lambda self: True)


@mutant(
    guard="workers: silence", breaks="I13", catcher=make_programs_catcher("workers", "scratch", "slow", names="I13")
)
def a_missing_answer_counts_as_done(patch: Patch) -> None:
    """A cleanup that a worker began, but never reported on, is recorded as done."""
    clean = Assignment.clean

    async def clean_or_assume_done(self: Assignment, call: Any) -> CleanupResult:
        try:
            return await clean(self, call)
        except Unanswered:
            return CleanupResult.done()

    patch.setattr(Assignment, "clean", clean_or_assume_done)


@mutant(
    guard="workers: the embargo", breaks="I1", catcher=make_programs_catcher("workers", "rerun", "slow", names="I1: ")
)
def worker_cleanup_skips_embargo(patch: Patch) -> None:
    """Without an embargo, a name is leased again immediately, and a delayed delete request removes the new file."""
    patch.setattr(Registered, "embargo_ms", lambda self, parameters, identity="": 0)
