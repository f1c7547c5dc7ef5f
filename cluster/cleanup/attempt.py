"""One attempt at one cleanup: what each answer and outcome means for it. `pipeline.py` does the waiting.

Invariants:

- The target is derived again from handler and parameters, and must equal the committed one. Otherwise a handler that is
  configured differently than at the acquire would touch something that no resource owns.
- NOT_ATTEMPTED means that the handler has started no effect. `reports.before_outcomes` makes the one exception.
- A target that must not be cleaned yet is postponed without a claim, and can still be leased.
- A target that cannot be observed is claimed and reported as failed, or it would never become a dead letter (I4).
- A kept target is never claimed (I14). Its step is passed over, but only after a handler that may keep the whole
  resource has answered: the later steps would delete what that handler protects. While that target exists, its answer
  can still change, so they wait.
- After a restore, a target that differs from what the cleanups had left is not deleted without an operator (I9). A
  first cleanup that is asked again is only observed, unless it may keep the resource.
- An answer counts only for the stores that the handler had when the attempt began (I16). Once they have changed, or the
  handler is disabled, nothing is claimed or started, and a failure counts for no breaker.

Must not know: the other attempts of its batch, the event loop.
"""

import asyncio
import enum
import hashlib
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

import structlog
from msgspec.structs import replace

from garbagetruck.base.printing import format_moment
from garbagetruck.base.units import NS_PER_MS, NS_PER_S
from garbagetruck.cluster.cleanup.breaker import FailureWatch
from garbagetruck.cluster.cleanup.ledger import CleanupOperation, Ledger
from garbagetruck.cluster.cleanup.meter import AttemptEnd, CleanupMeter
from garbagetruck.cluster.cleanup.registry import (
    HandlerDisabledError,
    HandlerFaultError,
    HandlerRegistry,
    Registered,
    UnknownHandlerError,
)
from garbagetruck.cluster.cleanup.reports import (
    Unanswered,
    as_last,
    before_keeps,
    before_outcomes,
    before_trash,
    is_reportable,
    keep_of,
    keep_report_of,
    not_attempted,
    postponement_of,
    report_of,
    size_of,
    without_breaker,
)
from garbagetruck.cluster.cleanup.row_batches import BEFORE_BATCHES, to_reserve, with_batches
from garbagetruck.cluster.config.executor import MARGIN_MS, ExecutorSettings
from garbagetruck.cluster.handlers.batches import NOT_USED, NotStarted
from garbagetruck.cluster.handlers.interface import (
    ABSENT,
    CleanupCall,
    CleanupResult,
    InvalidParametersError,
    Keep,
    NotYet,
    ObservationError,
    SizedIdentity,
    WrongStore,
)
from garbagetruck.cluster.handlers.row_batches import BatchedCall, BatchedIdentity, Tally
from garbagetruck.cluster.handlers.witnesses import CACHED_MS_MAX, CachedIdentity, Doubted, Locked, TimedWait
from garbagetruck.cluster.machine.cleanups import OUTCOMES
from garbagetruck.cluster.machine.endings import End
from garbagetruck.cluster.machine.model import ALREADY_GONE, Bounds, ReportResult, Resource, ResourceState, is_seen
from garbagetruck.cluster.machine.operations import ClaimCleanup, KeepCleanup, PostponeCleanup, ReportCleanup
from garbagetruck.cluster.machine.outcomes import CleanupClaimed, CleanupReported, Outcome, Refused
from garbagetruck.cluster.machine.sentences import MADE_AGAIN, TARGET_MOVED

IDENTITY_CHARACTERS_MAX = 512
STILL_UNDECIDED = (
    "its target was kept before, so it is not deleted, and could still be confirmed after the rest is gone; confirm or "
    "remove it, or lease the resource with --unkeep"
)
MAY_BE_IN_USE = (
    f"{MADE_AGAIN}, so it stays; if nobody needs it, run `garbagetruck cleanup retry`, and otherwise "
    "`garbagetruck cleanup discard`"
)
SHORT_ATTEMPT_MS_MAX = Bounds().claim_ms_max - MARGIN_MS
BEFORE_LONG_CLAIMS = (
    "an attempt_timeout of 15 minutes or more needs version 0.4 on every member; finish the upgrade, or lower it"
)
STORES_CHANGED = "the handler was disabled, or its store has changed, since the target was observed"
TIMED_OUT = TimeoutError()
"""In place of an answer that did not come in time. A handler may raise a `TimeoutError` of its own much sooner."""
_ENDS = {result: AttemptEnd[result.name] for result in ReportResult}
_SUCCESSES = frozenset({*OUTCOMES, ReportResult.GOES_ON})

_log = structlog.get_logger(__name__)


class Next(enum.Enum):
    """What the executor does with the resource after the attempt."""

    CLEANED = "cleaned"
    """Nothing: its target is gone."""
    FREE = "free"
    """Nothing: the machine decides when it is due again."""
    REST = "rest"
    """Skip it for a while: its claim failed or its worker is gone, and that would happen again at once."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AttemptContext:
    """What all attempts of one leadership share."""

    node_id: str
    ledger: Ledger
    leads: Callable[[], bool]
    """Whether the leadership continues, and the ledger can prove that. May be called from any thread."""
    is_over: Callable[[], bool]
    registry: HandlerRegistry
    settings: ExecutorSettings
    meter: CleanupMeter
    watch: FailureWatch
    monotonic_ns: Callable[[], int]


def idempotency_key(cluster_id: str, namespace: str, resource: str, generation: int, step: int = 0) -> str:
    """32 hexadecimal characters for one cleanup of one generation of one resource of one cluster."""
    text = "\0".join((cluster_id, namespace, resource, f"{generation}.{step}" if step else str(generation)))
    return hashlib.blake2b(text.encode(), digest_size=16).hexdigest()


class Attempt:
    """Its public methods stand in the order of their use. `end` is called once, wherever it ends."""

    operation: CleanupOperation
    """What to propose next."""

    def __init__(self, resource: Resource, registered: Registered, context: AttemptContext) -> None:
        assert resource.cleanup is not None, "a due resource has a cleanup"
        self.handler = registered.handler
        self.parameters = dict(resource.cleanup.parameters)
        self.observed = self.parameters
        """The parameters for `observe`."""
        if (quiet_ms := context.ledger.quiet_ms(resource)) is not None:
            self.observed = Doubted(self.parameters, quiet_ms, context.ledger.orphaned_for_ms(resource))
        self.line = (resource.namespace, id(registered.settings))
        """Equal for attempts that may share a batch. The commit queue lets namespaces take turns."""
        self.timeout_ms = registered.settings.attempt_timeout_ms or context.settings.attempt_timeout_ms
        self.report_until_ns = 0
        self._resource = resource
        self._key = (resource.namespace, resource.name)
        self._spec = resource.cleanup
        self._registered = registered
        self._context = context
        self._stores_seen = context.registry.stores_seen(self._spec.handler)
        self._is_kept = False
        self._found: str | CleanupResult = ABSENT
        """The target's identity, or a failure to report without cleaning."""
        self._size_bytes: int | None = None
        self._is_cached = False
        """Whether other hosts may still reach the target by its name after the cleanup: see `CachedIdentity`."""
        self._tally: Tally | None = None
        """Only for a cleanup that deletes rows in batches."""
        self._claim: CleanupClaimed | None = None
        self._claimed_ns = 0
        self._open = False
        """Whether the handler may start effects: from its start until it has answered, timed out or been cancelled."""
        self._report: ReportCleanup | None = None

    def has_its_stores(self) -> bool:
        """Whether the handler still serves the stores that it had when the attempt began. Any thread may ask."""
        registry = self._context.registry
        name = self._spec.handler
        return name not in registry.disabled and registry.stores_seen(name) == self._stores_seen

    # -- before the claim -------------------------------------------------------------------------------------

    def needs_observing(self) -> bool:
        """If not, `operation` is set."""
        self._is_kept = self._context.ledger.is_kept(self._spec.target)
        if self._is_kept and self._registered.may_keep(self.parameters) is False:
            self.operation = keep_of(self._resource)
        elif self.timeout_ms > SHORT_ATTEMPT_MS_MAX and not self._context.ledger.features().long_claims:
            self._postpone(NotYet(BEFORE_LONG_CLAIMS))
        elif (failure := self._verify()) is not None:
            self._decide(failure)
        else:
            return True
        return False

    def take_observation(self, identity: object, error: BaseException | None) -> bool:
        """Set `operation` from the answer to `observe`. Return False if there is nothing to propose."""
        ledger = self._context.ledger
        match error:
            case None if type(identity) is BatchedIdentity:
                self._plan_batches(identity)
            case None if isinstance(identity, str) and _is_valid(identity):
                if isinstance(identity, (SizedIdentity, CachedIdentity)):
                    self._is_cached = type(identity) is CachedIdentity
                    self._size_bytes = size_of(identity.size_bytes) if ledger.features().sizes else None
                    identity = str(identity)
                self._decide(identity)
            case None:
                self._decide(CleanupResult.failed("not observed: the handler gave no valid identity"))
            case NotStarted():
                return False
            case WrongStore():
                self._context.registry.look_again(self._spec.handler)
                return False
            case Keep() if ledger.features().remembered_keeps:
                self.operation = keep_of(self._resource, error)
            case Keep() | NotYet():
                self._postpone(error if isinstance(error, NotYet) else NotYet(before_keeps(error)))
                return ledger.features().cleanup_outcomes
            case ObservationError(retryable=retryable, of_target=of_target):
                self._decide(CleanupResult.failed(f"not observed: {error}", retryable=retryable, of_target=of_target))
            case _:
                self._decide(CleanupResult.failed(f"not observed: {error!r}"))
        return True

    def _plan_batches(self, identity: BatchedIdentity) -> None:
        ledger = self._context.ledger
        if not ledger.features().row_batches:
            self._postpone(NotYet(BEFORE_BATCHES))
            return
        has_rate = self._registered.settings.rate is not None
        reserved = to_reserve(identity.batches_max, ledger.batch_progress(self._resource), has_rate=has_rate)
        self._tally = Tally(reserved, self._is_held_back)
        self._decide(str(identity))

    def _decide(self, found: str | CleanupResult) -> None:
        if not self._is_kept:
            if self._is_made_again(found):
                found = CleanupResult.failed(MAY_BE_IN_USE, retryable=False, of_target=True)
            is_over = isinstance(found, str) and self._is_only_observed()
            self._found, self.operation = found, keep_of(self._resource) if is_over else self._claim_of(found)
        elif isinstance(found, CleanupResult):
            because = f"its target is kept, and its handler cannot say whether to keep the rest: {found.error}"
            self._postpone(NotYet(because))
        elif is_seen(found) and self._deletes_later():
            self._postpone(NotYet(STILL_UNDECIDED))
        else:
            self.operation = keep_of(self._resource)

    def _is_made_again(self, found: str | CleanupResult) -> bool:
        resource = self._resource
        if not (resource.restored and isinstance(found, str) and is_seen(found)):
            return False
        first = resource.first_identity
        return resource.interrupted is not None or (is_seen(first) and found != first)

    def _is_only_observed(self) -> bool:
        is_asked_again = self._resource.restored and self._resource.interrupted is not None
        return is_asked_again and self._registered.may_keep(self.parameters) is False

    def _deletes_later(self) -> bool:
        return not all(self._context.ledger.is_kept(each.target) for each in self._resource.cleanups_left)

    def _verify(self) -> CleanupResult | None:
        """Return a failure unless this node's handler would touch exactly the committed target."""
        try:
            target = self._context.registry.canonical_target(self._spec.handler, self.parameters)
        except InvalidParametersError as error:
            refusal = f"this node's handler does not take the parameters: {error}"
            return CleanupResult.failed(refusal, retryable=False)
        except (HandlerFaultError, HandlerDisabledError, UnknownHandlerError) as error:
            return CleanupResult.failed(str(error))
        if target == self._spec.target:
            return None
        refusal = (
            f"{TARGET_MOVED}, or the handler is configured otherwise than at the acquire; to clean at "
            "the new target, run `garbagetruck cleanup retry --retarget`: "
            f"this node's handler would touch {target}, and the cluster committed {self._spec.target}"
        )
        return CleanupResult.failed(refusal, retryable=False)

    def _postpone(self, answer: NotYet) -> None:
        """Without a claim, the resource can still be leased, and no attempt is used up."""
        is_locked = isinstance(answer, Locked) and self._context.ledger.features().witnesses
        is_timed = isinstance(answer, TimedWait) and self._context.ledger.features().timed_waits
        self.operation = replace(postponement_of(self._resource, answer), is_locked=is_locked, is_timed=is_timed)

    def _claim_of(self, found: str | CleanupResult) -> ClaimCleanup:
        resource = self._resource
        of = (resource.namespace, resource.name, resource.generation, resource.revision, self._context.node_id)
        duration_ms = self.timeout_ms + MARGIN_MS
        if not isinstance(found, str):
            return ClaimCleanup(*of, duration_ms, ABSENT)  # `clean` is not called, so no embargo is needed
        embargo_ms = self._registered.embargo_ms(self.parameters, found)
        if self._is_cached and self._registered.settings.embargo_ms is None:
            embargo_ms = max(embargo_ms, CACHED_MS_MAX)
        is_embargoed = embargo_ms and self._context.ledger.readable().embargoes
        batches = () if self._tally is None else self._tally.reserved
        return ClaimCleanup(*of, duration_ms, found, embargo_ms if is_embargoed else None, self._size_bytes, batches)

    def not_claimed(self, reason: str) -> None:
        """`operation` was refused, or its outcome is unknown. The resource is examined again if it is still due."""
        if isinstance(self.operation, ClaimCleanup):
            self._context.meter.claim_refused(self._spec.handler, reason)

    def take_outcome(self, outcome: Outcome, clean_until_ns: int) -> Next | None:
        """Return None if it is a claim. Otherwise the attempt is over."""
        if isinstance(outcome, CleanupClaimed):
            self._claim, self._claimed_ns = outcome, self._context.monotonic_ns()
            self.report_until_ns = clean_until_ns + MARGIN_MS * NS_PER_MS
            return None
        match self.operation, outcome:
            case _, Refused(reason=reason):
                self.not_claimed(reason)
                return Next.REST
            case PostponeCleanup(because=because), CleanupReported(due_ms=due_ms):
                again_in_ms = due_ms - self._context.ledger.clock_ms()
                _log.info("cleanup_not_yet", **self._subject(), because=because, again_in_ms=again_in_ms)
            case KeepCleanup(because=because, whole=whole), CleanupReported(state=state):
                self._log_keep(state, because, whole=whole)
            case _:
                raise AssertionError(f"{self.operation!r} was answered with {outcome!r}")
        return Next.FREE

    # -- under the claim --------------------------------------------------------------------------------------

    @property
    def _granted(self) -> CleanupClaimed:
        assert self._claim is not None, "it is claimed"
        return self._claim

    def needs_cleaning(self, *, is_in_time: bool) -> bool:
        """If not, `operation` is its report: the observation has failed, or the claim is of no use any more."""
        if not isinstance(self._found, str):
            self._set_report(report_of(self._key, self._granted.token, self._found, untouched=True))
        elif not is_in_time:
            self._set_report(not_attempted(self._key, self._granted.token, NOT_USED))
        elif not self.has_its_stores():
            self._set_report(not_attempted(self._key, self._granted.token, STORES_CHANGED))
        else:
            self._open = True
        return self._open

    def call(
        self,
        cluster_id: str,
        founded_ms: int,
        clock_ms: int,
        remaining_s: Callable[[], float],
        nearest_kept: Callable[[str], str],
    ) -> CleanupCall:
        """`nearest_kept` returns a target if it is kept, else the nearest kept one that contains it, else ""."""
        resource = self._resource
        claim = self._granted
        spec = self._spec
        assert isinstance(self._found, str), "it needs cleaning"
        kept = nearest_kept(spec.target.rpartition("/")[0])
        target = self._context.registry.own_target(spec)
        make_call = CleanupCall if self._tally is None else partial(BatchedCall, tally=self._tally)
        return make_call(
            cluster_id=cluster_id,
            namespace=resource.namespace,
            resource=resource.name,
            generation=resource.generation,
            parameters=self.parameters,
            target=target,
            fencing_token=claim.token,
            idempotency_key=idempotency_key(cluster_id, *self._key, resource.generation, resource.step),
            identity=self._found,
            attempt=claim.attempt,
            remaining_s=remaining_s,
            still_leading=self._still_leading,
            first_identity=resource.first_identity,
            overdue_s=max(0, clock_ms - resource.orphaned_ms - resource.grace_ms) / 1_000,
            erase=resource.grace_ended,
            within_kept=kept and target.removesuffix(spec.target.removeprefix(kept)),
            founded_ms=founded_ms,
        )

    def _still_leading(self) -> bool:
        return self._open and self._context.leads() and self.has_its_stores()

    def _is_held_back(self) -> bool:
        return not self._context.ledger.may_continue(self._key, self._granted.token)

    def take_result(self, result: object, error: BaseException | None) -> None:
        """Set `operation` to the report of the answer to `clean`."""
        self._open = False
        key = self._key
        token = self._granted.token
        if isinstance(error, WrongStore):
            self._context.registry.look_again(self._spec.handler)
        if error is None and is_reportable(result):
            report = self._with_details(report_of(key, token, result), result)
        elif isinstance(error, NotStarted | WrongStore):
            report = not_attempted(key, token, str(error))
        elif not isinstance(error, Keep):
            is_unanswered = error is TIMED_OUT or isinstance(error, Unanswered)
            report = report_of(key, token, CleanupResult.failed(self._fault(result, error)))
            report = replace(report, unanswered=is_unanswered and self._context.ledger.features().lost_reports)
        elif self._context.ledger.features().remembered_keeps:
            report = keep_report_of(key, token, error)
        else:
            waits = CleanupResult.accepted(before_keeps(error), put_off=True, untouched=True)
            report = report_of(key, token, waits)
        self._set_report(report if self._tally is None else with_batches(report, self._tally))

    def _with_details(self, report: ReportCleanup, result: CleanupResult) -> ReportCleanup:
        if not self._context.ledger.features().sizes:
            return report
        outlasts_success = self._registered.settings.embargo_after_success or self._is_cached
        lifts = not outlasts_success and report.result in _SUCCESSES
        return replace(report, removed_bytes=size_of(result.removed_bytes), lifts_embargo=lifts)

    def _fault(self, result: object, error: BaseException | None) -> str:
        match error:
            case None:
                return f"the handler answered {result!r}"
            case _ if error is TIMED_OUT:
                return f"timed out after {self.timeout_ms} ms"
            case Unanswered():
                return str(error)
            case asyncio.CancelledError():
                return "the handler cancelled itself"
            case _:
                return f"the handler raised {error!r}"

    # -- the report -------------------------------------------------------------------------------------------

    def _set_report(self, report: ReportCleanup) -> None:
        if (outcome := OUTCOMES.get(report.result)) is not None:
            if outcome is ALREADY_GONE and isinstance(self._found, str):
                outcome = self._resource.if_gone_after(self._found)
            # Log first: if the report is lost, this line is the only record of the deletion.
            trash = {"in_trash_until": format_moment(report.trash_until_ms)} if report.trash_until_ms else {}
            _log.info("cleanup_done", **self._names(), outcome=End.of(outcome).value, **trash)
        else:
            # A failure on one host says nothing about the others, nor does one in a store that this node has lost.
            is_local = self._spec.host or not self.has_its_stores()
            report = self._limit_attempts(without_breaker(report) if is_local else report)
        if self._context.is_over():  # the handler has swallowed its cancellation
            return
        self._report, ledger = report, self._context.ledger
        readable = report if ledger.features().cleanup_outcomes else before_outcomes(report)
        is_early = readable.trash_until_ms and not ledger.features().trash_reports
        self.operation = before_trash(readable) if is_early else readable

    def _limit_attempts(self, report: ReportCleanup) -> ReportCleanup:
        """Apply the handler's limit of attempts. A breaker's trial is exempt, since it tests the handler."""
        attempts_max = self._registered.settings.attempts_max
        if report.result is not ReportResult.FAILED or attempts_max is None:
            return report
        if self._resource.failures + 1 < attempts_max or self._context.ledger.has_breaker(self._spec.handler):
            return report
        return as_last(report, attempts_max)

    def take_receipt(self, outcome: Outcome | None, clock_ms: int) -> Next:
        """Log and count the outcome of the report, which came at `clock_ms`. None: it did not come in time."""
        report = self._report
        assert report is not None, "it was proposed"
        match outcome:
            case CleanupReported() if report.result in OUTCOMES:
                self._context.meter.reclaimed(self._spec.handler, (clock_ms - self._resource.due_ms) / 1_000)
                return Next.CLEANED
            case CleanupReported(state=state) if report.result is ReportResult.KEEP:
                self._log_keep(state, report.error, whole=True)
            case CleanupReported() if report.result is ReportResult.GOES_ON:
                _log.info("cleanup_goes_on", **self._names(), told=report.error)
            case CleanupReported() if report.result is ReportResult.ACCEPTED:
                _log.info("cleanup_accepted", **self._names(), told=report.error)
            case CleanupReported() if report.result is ReportResult.NOT_ATTEMPTED:
                _log.info("cleanup_not_attempted", **self._names(), told=report.error)
            case CleanupReported(state=state):
                _log.warning("cleanup_failed", **self._names(), error=report.error, state=state.value)
            case Refused(message=message):
                # Either an earlier proposal of this report was applied after all, or the claim is over.
                _log.info("cleanup_report_refused", **self._names(), error=message)
            case None:
                self._context.meter.report_lost(self._spec.handler)
                _log.warning("cleanup_report_lost", **self._names())
            case other:
                raise AssertionError(f"a report was answered with {other!r}")
        return Next.FREE

    def end(self) -> None:
        """Count a claimed attempt for the metrics and the breaker. One that was cancelled has no report."""
        self._open = False
        if self._claim is None:
            return
        context = self._context
        report = self._report
        end = AttemptEnd.CANCELLED if report is None else _ENDS[report.result]
        context.meter.attempt_ended(self._spec.handler, end, (context.monotonic_ns() - self._claimed_ns) / NS_PER_S)
        if report is not None:
            context.watch.count(self._spec.handler, report)

    def _log_keep(self, state: ResourceState, because: str, *, whole: bool) -> None:
        if state is ResourceState.DEAD_LETTER:
            _log.warning("cleanup_kept_too_late", **self._subject(), because=because, state=state.value)
        elif whole or self._is_kept:
            _log.info("cleanup_kept", **self._subject(), because=because or None, whole=whole)

    def _names(self) -> dict[str, object]:
        claim = self._granted
        return {**self._subject(), "token": claim.token, "attempt": claim.attempt}

    def _subject(self) -> dict[str, object]:
        return {
            "namespace": self._resource.namespace,
            "resource": self._resource.name,
            "target": self._spec.target,
            "handler": self._spec.handler,
            "last_holder": self._resource.last_holder,
        }


def _is_valid(identity: str) -> bool:
    return len(identity) <= IDENTITY_CHARACTERS_MAX and identity.isprintable()
