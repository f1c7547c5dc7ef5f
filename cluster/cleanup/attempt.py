"""One attempt at one cleanup: observe, claim, clean, report.

Invariants:

- The target is derived again from handler and parameters, and must equal the committed one. Otherwise a handler that is
  configured differently than at the acquire would touch something that no resource owns.
- The deadline counts from *proposing* the claim, on a local clock that counts suspend. The claim lasts `MARGIN_MS`
  longer, and counts from its stamp, which is never earlier. So this attempt has stopped before the next leader may
  claim (I1, I5, I8).
- Leadership and deadline are checked before the handler starts, and before each effect (`CleanupCall.may_proceed`). A
  report is not an effect, so a leader that briefly cannot prove its leadership still proposes it.
- NOT_ATTEMPTED means that the handler was not started. `reports.before_outcomes` makes the one exception.
- A target that must not be cleaned yet is postponed without a claim, and can still be leased.
- A target that cannot be observed is claimed and reported as failed, or it would never become a dead letter (I4).
- A kept target is never claimed (I14). Its step is passed over, but only after a handler that may keep the whole
  resource has answered: the later steps would delete what that handler protects. While that target exists, its answer
  can still change, so they wait.

Must not know: which resource comes next, how many attempts run.
"""

import asyncio
import enum
import hashlib
import random
from collections.abc import Callable
from dataclasses import dataclass

import structlog

from garbagetruck.backoff import Backoff
from garbagetruck.cluster.cleanup.breaker import FailureWatch
from garbagetruck.cluster.cleanup.deadlines import Deadlines, Limit
from garbagetruck.cluster.cleanup.handler import (
    ABSENT,
    NOT_OBSERVED,
    CleanupCall,
    CleanupResult,
    InvalidParametersError,
    Keep,
    NotYet,
    ObservationError,
)
from garbagetruck.cluster.cleanup.ledger import Ledger, ProposalError
from garbagetruck.cluster.cleanup.meter import AttemptEnd, CleanupMeter
from garbagetruck.cluster.cleanup.proposals import AttemptOperation, Proposals
from garbagetruck.cluster.cleanup.registry import HandlerFaultError, HandlerRegistry, Registered
from garbagetruck.cluster.cleanup.reports import (
    NotStarted,
    as_last,
    before_keeps,
    before_outcomes,
    before_trash,
    is_reportable,
    keep_of,
    keep_report_of,
    not_attempted,
    of_one_host,
    postponement_of,
    report_of,
)
from garbagetruck.cluster.cleanup.scheduling import NS_PER_MS, NS_PER_S
from garbagetruck.cluster.cleanup.settings import MARGIN_MS, ExecutorSettings
from garbagetruck.cluster.machine.cleanups import OUTCOMES
from garbagetruck.cluster.machine.model import ReportResult, Resource, ResourceState
from garbagetruck.cluster.machine.operations import ClaimCleanup, KeepCleanup, ReportCleanup
from garbagetruck.cluster.machine.outcomes import CleanupClaimed, CleanupReported, Outcome, Refused
from garbagetruck.cluster.machine.sentences import TARGET_MOVED
from garbagetruck.printing import format_moment

IDENTITY_CHARACTERS_MAX = 512
STILL_UNDECIDED = (
    "its target was kept before, so it is not deleted, and could still be confirmed after the rest is gone; confirm or "
    "remove it, or lease the resource with --unkeep"
)

_log = structlog.get_logger(__name__)


class Next(enum.Enum):
    """What the executor does with the resource after the attempt."""

    CLEANED = "cleaned"
    """Nothing: its target is gone."""
    FREE = "free"
    """Nothing: the machine decides when it is due again."""
    REST = "rest"
    """Skip it for a while: its claim failed or its worker is gone, and that would happen again at once."""


@dataclass(frozen=True, slots=True)
class AttemptContext:
    """What all attempts of one leadership share."""

    node_id: str
    ledger: Ledger
    proposals: Proposals
    deadlines: Deadlines
    leads: Callable[[], bool]
    """Whether the leadership continues, and the ledger can prove that. May be called from any thread."""
    is_over: Callable[[], bool]
    registry: HandlerRegistry
    settings: ExecutorSettings
    meter: CleanupMeter
    watch: FailureWatch
    monotonic_ns: Callable[[], int]
    random: random.Random


@dataclass(frozen=True, slots=True)
class _Granted:
    """A committed claim, with its deadlines on the monotonic clock."""

    claim: CleanupClaimed
    clean_until_ns: int
    report_until_ns: int


def idempotency_key(cluster_id: str, namespace: str, resource: str, generation: int, step: int = 0) -> str:
    """32 hexadecimal characters for one cleanup of one generation of one resource of one cluster."""
    text = "\0".join((cluster_id, namespace, resource, f"{generation}.{step}" if step else str(generation)))
    return hashlib.blake2b(text.encode(), digest_size=16).hexdigest()


class Attempt:
    """One attempt; `run` is called once."""

    def __init__(self, resource: Resource, registered: Registered, context: AttemptContext) -> None:
        assert resource.cleanup is not None, "a due resource has a cleanup"
        self._resource = resource
        self._key = (resource.namespace, resource.name)
        self._spec = resource.cleanup
        self._parameters = dict(resource.cleanup.parameters)
        self._registered = registered
        self._context = context
        self._open = False
        """Whether the handler may start effects: from its start until it has answered, timed out or been cancelled."""
        timeout_ms = registered.settings.attempt_timeout_ms
        self._timeout_ms = context.settings.attempt_timeout_ms if timeout_ms is None else timeout_ms

    async def run(self) -> Next:
        """Run it to its end. Raises nothing but `CancelledError` and bugs."""
        prepared = await self._prepare()
        if isinstance(prepared, NotStarted) or not self._context.leads():
            return Next.REST
        if isinstance(prepared, NotYet):
            return await self._postpone(prepared)
        if isinstance(prepared, KeepCleanup):
            return await self._keep(prepared)
        granted = await self._claim(prepared)
        if granted is None:
            return Next.REST
        started_ns = self._context.monotonic_ns()
        reported: ReportCleanup | None = None
        try:
            report = await self._use_claim(granted, prepared)
            if report.result in OUTCOMES:
                # Log first: if the report is lost, this line is the only record of the deletion.
                trash = {"in_trash_until": format_moment(report.trash_until_ms)} if report.trash_until_ms else {}
                _log.info("cleanup_done", **self._names(granted), outcome=OUTCOMES[report.result].value, **trash)
            if not self._context.is_over():  # the handler may have swallowed its cancellation
                reported = self._limit_attempts(of_one_host(report) if self._spec.host else report)
                await self._report(granted, reported)
        finally:
            self._count(reported, (self._context.monotonic_ns() - started_ns) / NS_PER_S)
        return Next.CLEANED if report.result in OUTCOMES else Next.FREE

    # -- before the claim -------------------------------------------------------------------------------------

    async def _prepare(self) -> str | CleanupResult | NotYet | KeepCleanup | NotStarted:
        """Return the target's identity, a failure to report without cleaning, the reason to postpone, or a keep."""
        ledger = self._context.ledger
        is_kept = ledger.is_kept(self._spec.target)
        if is_kept and self._registered.may_keep(self._parameters) is False:
            return keep_of(self._resource)
        match await self._observe():
            case str(identity) if not is_kept:
                return identity
            case Keep() as answer:
                return keep_of(self._resource, answer) if ledger.can_keep() else NotYet(before_keeps(answer))
            case CleanupResult(error=error) if is_kept:
                return NotYet(f"its target is kept, and its handler cannot say whether to keep the rest: {error}")
            case str(identity) if identity not in (ABSENT, NOT_OBSERVED) and self._deletes_later():
                return NotYet(STILL_UNDECIDED)
            case str():
                return keep_of(self._resource)
            case other:
                return other

    def _deletes_later(self) -> bool:
        return not all(self._context.ledger.is_kept(each.target) for each in self._resource.cleanups_left)

    async def _observe(self) -> str | CleanupResult | NotYet | Keep | NotStarted:
        if (failure := self._verify()) is not None:
            return failure
        try:
            with Limit(self._context.deadlines, self._context.settings.observe_timeout_ms / 1_000):
                identity: object = await self._registered.handler.observe(self._parameters)
        except (NotYet, Keep, NotStarted) as answer:
            return answer
        except ObservationError as error:
            return CleanupResult.failed(f"not observed: {error}", retryable=error.retryable, of_target=error.of_target)
        except Exception as error:  # noqa: BLE001 - plug-in code
            return CleanupResult.failed(f"not observed: {error!r}")
        if isinstance(identity, str) and len(identity) <= IDENTITY_CHARACTERS_MAX and identity.isprintable():
            return identity
        return CleanupResult.failed("not observed: the handler gave no valid identity")

    def _verify(self) -> CleanupResult | None:
        """Return a failure unless this node's handler would touch exactly the committed target."""
        try:
            target = self._context.registry.canonical_target(self._spec.handler, self._parameters)
        except InvalidParametersError as error:
            refusal = f"this node's handler does not take the parameters: {error}"
            return CleanupResult.failed(refusal, retryable=False)
        except HandlerFaultError as error:
            return CleanupResult.failed(str(error))
        if target == self._spec.target:
            return None
        refusal = (
            f"{TARGET_MOVED}, or the handler is configured otherwise than at the acquire; to clean at "
            "the new target, run `garbagetruck cleanup retry --retarget`: "
            f"this node's handler would touch {target}, and the cluster committed {self._spec.target}"
        )
        return CleanupResult.failed(refusal, retryable=False)

    async def _postpone(self, answer: NotYet) -> Next:
        """Postpone the cleanup without a claim. The resource can still be leased, and no attempt is used up."""
        if not self._context.ledger.can_report_outcomes():
            return Next.REST
        operation = postponement_of(self._resource, answer)
        if (outcome := await self._propose_unclaimed(operation)) is None:
            return Next.REST
        again_in_ms = outcome.due_ms - self._context.ledger.clock_ms()
        _log.info("cleanup_not_yet", **self._subject(), because=operation.because, again_in_ms=again_in_ms)
        return Next.FREE

    async def _keep(self, operation: KeepCleanup) -> Next:
        if (outcome := await self._propose_unclaimed(operation)) is None:
            return Next.REST
        self._log_keep(outcome.state, operation.because, whole=operation.whole)
        return Next.FREE

    async def _propose_unclaimed(self, operation: AttemptOperation) -> CleanupReported | None:
        """None if it was refused or its outcome is unknown. The resource is then examined again if it is still due."""
        try:
            outcome = await self._context.proposals.propose(operation)
        except ProposalError:
            return None
        return outcome if isinstance(outcome, CleanupReported) else None

    async def _claim(self, prepared: str | CleanupResult) -> _Granted | None:
        operation = self._claim_operation(prepared)
        proposed_at_ns = self._context.monotonic_ns()
        try:
            outcome = await self._context.proposals.propose(operation)
        except ProposalError as error:
            self._context.meter.claim_refused(self._spec.handler, type(error).__name__)
            return None
        if isinstance(outcome, Refused):
            self._context.meter.claim_refused(self._spec.handler, outcome.reason)
            return None
        assert isinstance(outcome, CleanupClaimed), f"a claim was answered with {outcome!r}"
        clean_until_ns = proposed_at_ns + self._timeout_ms * NS_PER_MS
        return _Granted(outcome, clean_until_ns, clean_until_ns + MARGIN_MS * NS_PER_MS)

    def _claim_operation(self, prepared: str | CleanupResult) -> ClaimCleanup:
        resource = self._resource
        of = (resource.namespace, resource.name, resource.generation, resource.revision, self._context.node_id)
        duration_ms = self._timeout_ms + MARGIN_MS
        if isinstance(prepared, CleanupResult):
            return ClaimCleanup(*of, duration_ms, ABSENT)  # `clean` is not called, so no embargo is needed
        if (embargo_ms := self._registered.embargo_ms(self._parameters)) and self._context.ledger.can_set_embargoes():
            return ClaimCleanup(*of, duration_ms, prepared, embargo_ms)
        return ClaimCleanup(*of, duration_ms, prepared)

    # -- under the claim --------------------------------------------------------------------------------------

    async def _use_claim(self, granted: _Granted, prepared: str | CleanupResult) -> ReportCleanup:
        """Run the handler, unless the preparation failed or the claim is of no use any more."""
        token = granted.claim.token
        if isinstance(prepared, CleanupResult):
            return report_of(self._key, token, prepared, untouched=True)
        remaining_s = self._remaining_s(granted.clean_until_ns)
        if remaining_s <= 0 or not self._context.leads():
            return not_attempted(self._key, token)
        answer = await self._clean(self._call(granted, prepared), remaining_s)
        if isinstance(answer, NotStarted):
            return not_attempted(self._key, token, answer)
        if isinstance(answer, Keep):
            if self._context.ledger.can_keep():
                return keep_report_of(self._key, token, answer)
            answer = CleanupResult.accepted(before_keeps(answer), put_off=True, untouched=True)
        return report_of(self._key, token, answer)

    async def _clean(self, call: CleanupCall, remaining_s: float) -> CleanupResult | Keep | NotStarted:
        """Call the handler. An exception, a timeout or an invalid answer becomes a failure."""
        self._open = True
        limit = Limit(self._context.deadlines, remaining_s)
        try:
            with limit:
                result: object = await self._registered.handler.clean(call)
        except (Keep, NotStarted) as answer:
            return answer
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            return CleanupResult.failed("the handler cancelled itself")
        except Exception as error:  # noqa: BLE001 - plug-in code
            # A handler may raise TimeoutError of its own, long before its time is over.
            return CleanupResult.failed(
                f"timed out after {self._timeout_ms} ms" if limit.expired else f"the handler raised {error!r}"
            )
        finally:
            self._open = False
        if not is_reportable(result):
            return CleanupResult.failed(f"the handler answered {result!r}")
        return result

    def _call(self, granted: _Granted, identity: str) -> CleanupCall:
        resource = self._resource
        cluster_id = self._context.ledger.cluster_id()
        overdue_ms = self._context.ledger.clock_ms() - resource.orphaned_ms - resource.grace_ms
        return CleanupCall(
            cluster_id=cluster_id,
            namespace=resource.namespace,
            resource=resource.name,
            generation=resource.generation,
            parameters=self._parameters,
            target=self._spec.target,
            fencing_token=granted.claim.token,
            idempotency_key=idempotency_key(cluster_id, *resource.key, resource.generation, resource.step),
            identity=identity,
            attempt=granted.claim.attempt,
            remaining_s=lambda: self._remaining_s(granted.clean_until_ns),
            still_leading=lambda: self._open and self._context.leads(),
            first_identity=resource.first_identity,
            overdue_s=max(0, overdue_ms) / 1_000,
            erase=resource.grace_ended,
        )

    # -- the report -------------------------------------------------------------------------------------------

    def _limit_attempts(self, report: ReportCleanup) -> ReportCleanup:
        """Apply the handler's limit of attempts. A breaker's trial is exempt, since it tests the handler."""
        attempts_max = self._registered.settings.attempts_max
        if report.result is not ReportResult.FAILED or attempts_max is None:
            return report
        if self._resource.failures + 1 < attempts_max or self._context.ledger.has_breaker(self._spec.handler):
            return report
        return as_last(report, attempts_max)

    async def _report(self, granted: _Granted, report: ReportCleanup) -> None:
        operation = report if self._context.ledger.can_report_outcomes() else before_outcomes(report)
        if operation.trash_until_ms and not self._context.ledger.can_report_trash():
            operation = before_trash(operation)
        match await self._propose_until(operation, granted.report_until_ns):
            case None:
                self._context.meter.report_lost(self._spec.handler)
                _log.warning("cleanup_report_lost", **self._names(granted))
            case CleanupReported() if report.result in OUTCOMES:
                lateness_ms = self._context.ledger.clock_ms() - self._resource.due_ms
                self._context.meter.reclaimed(self._spec.handler, lateness_ms / 1_000)
            case CleanupReported(state=state) if report.result is ReportResult.KEEP:
                self._log_keep(state, report.error, whole=True)
            case CleanupReported() if report.result is ReportResult.GOES_ON:
                _log.info("cleanup_goes_on", **self._names(granted), told=report.error)
            case CleanupReported() if report.result is ReportResult.ACCEPTED:
                _log.info("cleanup_accepted", **self._names(granted), told=report.error)
            case CleanupReported(state=state):
                _log.warning("cleanup_failed", **self._names(granted), error=report.error, state=state.value)
            case Refused(message=message):
                # Either an earlier proposal of this report was applied after all, or the claim is over.
                _log.info("cleanup_report_refused", **self._names(granted), error=message)
            case other:
                raise AssertionError(f"a report was answered with {other!r}")

    def _log_keep(self, state: ResourceState, because: str, *, whole: bool) -> None:
        if state is ResourceState.DEAD_LETTER:
            _log.warning("cleanup_kept_too_late", **self._subject(), because=because, state=state.value)
        else:
            _log.info("cleanup_kept", **self._subject(), because=because or None, whole=whole)

    def _count(self, report: ReportCleanup | None, duration_s: float) -> None:
        """Count the attempt for the metrics and the breaker. A cancelled attempt has no report."""
        end = AttemptEnd.CANCELLED if report is None else AttemptEnd[report.result.name]
        self._context.meter.attempt_ended(self._spec.handler, end, duration_s)
        if report is not None:
            self._context.watch.count(self._spec.handler, report)

    async def _propose_until(self, operation: AttemptOperation, until_ns: int) -> Outcome | None:
        """Propose until the outcome is known. Return None if the time or the leadership ends first."""
        backoff = None
        while True:
            try:
                return await self._context.proposals.propose(operation)
            except ProposalError:
                backoff = backoff or self._backoff()
                delay_s = backoff.next_s()
                if self._context.is_over() or self._remaining_s(until_ns) <= delay_s:
                    return None
                await asyncio.sleep(delay_s)

    def _backoff(self) -> Backoff:
        settings = self._context.settings
        least_s, most_s = settings.report_retry_ms_min / 1_000, settings.report_retry_ms_max / 1_000
        return Backoff(least_s, most_s, jitter=self._context.random)

    def _remaining_s(self, until_ns: int) -> float:
        return (until_ns - self._context.monotonic_ns()) / NS_PER_S

    def _names(self, granted: _Granted) -> dict[str, object]:
        return {**self._subject(), "token": granted.claim.token, "attempt": granted.claim.attempt}

    def _subject(self) -> dict[str, object]:
        return {
            "namespace": self._resource.namespace,
            "resource": self._resource.name,
            "target": self._spec.target,
            "handler": self._spec.handler,
            "last_holder": self._resource.last_holder,
        }
