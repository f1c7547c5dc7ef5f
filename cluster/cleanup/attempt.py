"""The decisions in one attempt at one cleanup: which operation to propose after each handler result and log outcome.

An attempt observes the target, claims the cleanup in the log, lets the handler clean, and reports the result in the
log. This module is synchronous; `pipeline.py` makes the calls and awaits them.

Invariants:

- The target is derived again from the handler and parameters, and must equal the committed target. Otherwise a handler
  whose configuration has changed since the lease was taken would delete something that no resource owns.
- NOT_ATTEMPTED means that the handler has not started to delete.
- A target that must not be cleaned yet is postponed without a claim, and can still be leased.
- If observing a target fails, the cleanup is claimed and reported as failed, or it would never become a dead letter
  (I4). A kept target is postponed instead.
- A kept target is never claimed (I14), and its step is skipped. But some handlers can decide to keep the whole
  resource. Such a handler is asked first, because the later steps would delete what it wants to keep. It can change its
  decision as long as the kept target exists, so the later steps wait during that time.
- A resource that is marked for erasure is never kept. If its handler would keep it, it is postponed (I20).
- After a restore, a target that differs from what earlier attempts left behind is deleted only if an operator decides
  so (I9). If a resource's first step runs again because of the restore, it only observes its target. The exception is a
  step whose handler can decide to keep the resource.
- A handler's result is valid only for the stores that it had when the attempt began (I16). Once the stores have changed
  or the handler is disabled, nothing is claimed or started, and a failure does not count towards the circuit breaker.

This module does not deal with the event loop, or with the other attempts that run in the same group.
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
from garbagetruck.cluster.cleanup.references.rulings import Claimed, Course, Ruling
from garbagetruck.cluster.cleanup.registry import (
    HandlerDisabledError,
    HandlerFaultError,
    HandlerRegistry,
    Registered,
    UnknownHandlerError,
)
from garbagetruck.cluster.cleanup.reports import (
    Unanswered,
    build_keep_operation,
    build_keep_report,
    build_not_attempted_report,
    build_postponement,
    build_report,
    exempt_from_breaker,
    is_valid_result,
    make_failure_permanent,
    valid_size_or_none,
)
from garbagetruck.cluster.cleanup.row_batches import (
    add_row_batch_counts,
    count_row_batches_to_reserve,
)
from garbagetruck.cluster.config.executor import MARGIN_MS, ExecutorSettings
from garbagetruck.cluster.handlers.file.walk import is_folder_identity
from garbagetruck.cluster.handlers.groups import NOT_USED, NotStarted
from garbagetruck.cluster.handlers.interface import (
    ABSENT,
    CleanupCall,
    CleanupResult,
    InvalidParametersError,
    Keep,
    NotYet,
    ObservationError,
    WrongStore,
)
from garbagetruck.cluster.handlers.observations import Observation, ObserveCall
from garbagetruck.cluster.handlers.references import PlaceCall
from garbagetruck.cluster.handlers.row_batches import RowBatchCall, Tally
from garbagetruck.cluster.handlers.witnesses import CACHED_MS_MAX, Locked, TimedWait, Witness
from garbagetruck.cluster.machine.cleaning import GONE_OUTCOMES
from garbagetruck.cluster.machine.records import (
    ALREADY_GONE,
    ReportResult,
    Resource,
    ResourceState,
    was_target_found,
)
from garbagetruck.cluster.machine.records.endings import End
from garbagetruck.cluster.machine.records.operations import ClaimCleanup, KeepCleanup, PostponeCleanup, ReportCleanup
from garbagetruck.cluster.machine.records.outcomes import CleanupClaimed, CleanupReported, Outcome, Refused
from garbagetruck.cluster.machine.records.sentences import MADE_AGAIN, TARGET_MOVED

IDENTITY_CHARACTERS_MAX = 512
STILL_UNDECIDED = (
    "this step's target was kept before, so it is not deleted. The other targets wait, because your application could"
    " still confirm this target as permanent after they are gone; confirm or remove that target, or lease the resource"
    " with --unkeep"
)
MAY_BE_IN_USE = f"{MADE_AGAIN}, so it stays; if nobody needs it, run `cleanup retry`, and otherwise `cleanup discard`"
FOLDER_NOT_ERASED = (
    "a file was to be erased, but it is a folder now; "
    "cancel this erasure, and use `erase --prefix` if the folder is to go"
)
STORES_CHANGED = "the handler was disabled, or its store has changed, since the target was observed"
TIMED_OUT = TimeoutError()
"""The sentinel error for a handler call that exceeded its timeout.

It is compared by identity, because a handler may raise a `TimeoutError` of its own much sooner.
"""
_ENDS = {result: AttemptEnd[result.name] for result in ReportResult}
_SUCCESSES = frozenset({*GONE_OUTCOMES, ReportResult.GOES_ON})

_log = structlog.get_logger(__name__)


class Next(enum.Enum):
    """What the executor does with the resource after the attempt."""

    CLEANED = "cleaned"
    """The target was deleted or was already gone, so this cleanup step is finished."""
    FREE = "free"
    """The executor stops working on the resource. The state machine decides when its cleanup is due again."""
    REST = "rest"
    """The executor skips the resource for a while, because an immediate retry would fail too.

    This happens, for example, if the claim failed, the worker did not respond, or the handler's stores have changed.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class AttemptContext:
    """The dependencies that all attempts share during one term of this node as leader."""

    node_id: str
    ledger: Ledger
    leads: Callable[[], bool]
    """Returns True while this node leads and a majority has recently confirmed that.

    It may be called from any thread.
    """
    is_over: Callable[[], bool]
    """Returns True once this term as leader has ended."""
    registry: HandlerRegistry
    settings: ExecutorSettings
    meter: CleanupMeter
    watch: FailureWatch
    monotonic_ns: Callable[[], int]


def idempotency_key(cluster_id: str, namespace: str, resource: str, generation: int, step: int = 0) -> str:
    """Return the key that is the same for all attempts at one cleanup step, as 32 hexadecimal characters.

    The key differs between clusters, resources, generations and steps.
    """
    text = "\0".join((cluster_id, namespace, resource, f"{generation}.{step}" if step else str(generation)))
    return hashlib.blake2b(text.encode(), digest_size=16).hexdigest()


class Attempt:
    """The state of one attempt at one cleanup.

    The public methods are listed in the order in which the pipeline calls them. `end` is called exactly once, at
    whichever stage the attempt stops.
    """

    operation: CleanupOperation
    """The operation that the pipeline should propose next for this attempt."""

    def __init__(self, resource: Resource, registered: Registered, context: AttemptContext) -> None:
        assert resource.cleanup is not None, "a resource that is due must have a cleanup"
        self.handler = registered.handler
        self.parameters = dict(resource.cleanup.parameters)
        self._witness: Witness | None = None
        if (quiet_ms := context.ledger.quiet_ms(resource)) is not None:
            self._witness = Witness(quiet_ms, context.ledger.orphaned_for_ms(resource))
        self.group_key = (resource.namespace, id(registered.settings))
        """Only attempts with equal keys share a group.

        The key includes the namespace, because the queue of writes to the log serves one namespace at a time, in turn.
        """
        self.timeout_ms = registered.settings.attempt_timeout_ms or context.settings.attempt_timeout_ms
        self.report_until_ns = 0
        self._resource = resource
        self._key = (resource.namespace, resource.name)
        self._spec = resource.cleanup
        self._registered = registered
        self._context = context
        self._stores_seen = context.registry.get_usable_stores(self._spec.handler)
        self._is_kept = False
        self._observation: str | CleanupResult = ABSENT
        """The result of the handler's `observe`: a string that identifies the target's version, or a failure.

        A failure is reported without calling `clean`.
        """
        self._size_bytes: int | None = None
        self._is_cached = False
        """True if other hosts may still reach the deleted target through a cache. See `Observation`."""
        self._is_fenced = False
        """True if the observation has shown that this deletion is fenced, even if the handler's others are not."""
        self._tally: Tally | None = None
        """Counts the row batches that this attempt has committed, and holds the number that its claim allows.

        None unless the cleanup deletes in row batches.
        """
        self._claim: CleanupClaimed | None = None
        self._claimed_ns = 0
        self._may_delete = False
        """True while the handler may delete: from the start of `clean` until it returns, times out or is cancelled."""
        self._sighted: tuple[int, int] | None = None
        self._is_in_place = False
        self._needs_undo = False
        self._report: ReportCleanup | None = None

    def is_handler_unchanged(self) -> bool:
        """Return True if the handler is enabled and has the same stores as when the attempt began.

        This is thread-safe.
        """
        registry = self._context.registry
        name = self._spec.handler
        return name not in registry.disabled and registry.get_usable_stores(name) == self._stores_seen

    # -- before the claim -------------------------------------------------------------------------------------

    def needs_observing(self) -> bool:
        """Return True if the handler's `observe` must be called for the target.

        Otherwise set `self.operation` to the operation that the pipeline should propose without that call.
        """
        self._is_kept = self._context.ledger.is_kept(self._spec.target)
        if self._is_kept and self._registered.may_keep(self.parameters) is False:
            self.operation = build_keep_operation(self._resource)
        elif (failure := self._verify_target()) is not None:
            self._choose_claim_skip_or_postpone(failure)
        else:
            return True
        return False

    def build_observe_call(self, is_in_place: Callable[[str], bool] | None = None) -> ObserveCall:
        """Build the request to inspect the target. `is_in_place` is `Gate.is_in_place`."""
        self._is_in_place = is_in_place is not None and is_in_place(self._spec.target)
        if not self._resource.erasure_id:
            return ObserveCall(parameters=self.parameters, witness=self._witness, is_in_place=self._is_in_place)
        has_existed = partial(_has_existed, self._resource, self._context.ledger)
        return ObserveCall(parameters=self.parameters, witness=self._witness, is_final=True, has_existed=has_existed)

    def handle_observation(self, found: object, error: BaseException | None) -> bool:
        """Choose the next operation to propose (`self.operation`) from the result of the handler's `observe`.

        Return False if there is nothing to propose.
        """
        match error:
            case None if isinstance(found, Observation) and found.row_batches_max:
                self._prepare_row_batch_claim(found)
            case None if isinstance(found, Observation) and _is_valid_identity(found.identity):
                self._is_cached = found.is_cached
                self._is_fenced = found.is_fenced
                self._sighted = found.sighted
                if found.size_bytes is not None:
                    self._size_bytes = valid_size_or_none(found.size_bytes)
                self._choose_claim_skip_or_postpone(found.identity)
            case None:
                self._choose_claim_skip_or_postpone(
                    CleanupResult.failed(
                        "not observed: the handler's check of the target before the deletion returned no valid"
                        " identity (a short text that changes when the target is replaced)"
                    )
                )
            case NotStarted():
                return False
            case WrongStore():
                self._context.registry.poll_now(self._spec.handler)
                return False
            case Keep() if self._resource.erasure_id:
                self._postpone_cleanup(NotYet(_describe_held_erasure(error)))
            case Keep():
                self.operation = build_keep_operation(self._resource, error)
            case NotYet():
                self._postpone_cleanup(error)
            case ObservationError(retryable=retryable, of_target=of_target):
                self._choose_claim_skip_or_postpone(
                    CleanupResult.failed(f"not observed: {error}", retryable=retryable, of_target=of_target)
                )
            case _:
                self._choose_claim_skip_or_postpone(CleanupResult.failed(f"not observed: {error!r}"))
        return True

    def _prepare_row_batch_claim(self, found: Observation) -> None:
        """Prepare the claim for a cleanup with row batches, and reserve some of them."""
        ledger = self._context.ledger
        has_rate = self._registered.settings.rate is not None
        reserved = count_row_batches_to_reserve(
            found.row_batches_max, ledger.row_batch_progress(self._resource), has_rate=has_rate
        )
        self._tally = Tally(reserved, self._must_stop_row_batches)
        self._choose_claim_skip_or_postpone(found.identity)

    def _choose_claim_skip_or_postpone(self, found: str | CleanupResult) -> None:
        """Decide whether to claim, skip or postpone the cleanup, and store the operation for that in `self.operation`.

        `found` is the result of the handler's `observe`: the target's identity, or a failure.
        """
        if not self._is_kept:
            if self._may_be_recreated(found):
                found = CleanupResult.failed(MAY_BE_IN_USE, retryable=False, of_target=True)
            elif self._resource.erasure_id and self._is_unnamed_folder(found) and not self._is_in_root_of_nodes:
                found = CleanupResult.failed(FOLDER_NOT_ERASED, retryable=False, of_target=True)
            if isinstance(found, str) and self._is_check_only_step():
                self.operation = build_keep_operation(self._resource)
            else:
                self.operation = self._build_claim(found)
            self._observation = found
        elif isinstance(found, CleanupResult):
            because = (
                "this step's target is kept, and its handler failed to check whether the resource's other targets "
                f"should be kept too: {found.error}"
            )
            self._postpone_cleanup(NotYet(because))
        elif was_target_found(found) and self._has_steps_left_to_delete():
            self._postpone_cleanup(NotYet(STILL_UNDECIDED))
        else:
            self.operation = build_keep_operation(self._resource)

    def _may_be_recreated(self, found: str | CleanupResult) -> bool:
        """Return True if the cleanup began before a restore, and the target that exists now may be a newer one."""
        resource = self._resource
        if not (resource.restored and isinstance(found, str) and was_target_found(found)):
            return False
        first = resource.first_identity
        return resource.interrupted is not None or (was_target_found(first) and found != first)

    def _is_unnamed_folder(self, found: str | CleanupResult) -> bool:
        """Return True if an erasure has found a folder whose files it was not meant to take."""
        erasure = self._context.ledger.erasure(self._resource)
        return (
            erasure is not None and not erasure.may_be_folder and isinstance(found, str) and is_folder_identity(found)
        )

    @property
    def _is_in_root_of_nodes(self) -> bool:
        return self._spec.target.startswith("file:/")

    def _is_check_only_step(self) -> bool:
        """Return True if this step runs again after a restore only to observe its target, and must delete nothing."""
        is_repeated = self._resource.restored and self._resource.interrupted is not None
        return is_repeated and self._registered.may_keep(self.parameters) is False

    def _has_steps_left_to_delete(self) -> bool:
        """Return True if a remaining step of the resource has a target that is not kept, and so would be deleted."""
        return not all(self._context.ledger.is_kept(each.target) for each in self._resource.cleanups_left)

    def _verify_target(self) -> CleanupResult | None:
        """Check that this node's handler derives the same target that the cluster has recorded for the cleanup.

        Return None if it does, and otherwise a failed result.
        """
        try:
            target = self._context.registry.canonical_target(self._spec.handler, self.parameters)
        except InvalidParametersError as error:
            refusal = f"this node's handler rejects the cleanup's parameters: {error}"
            return CleanupResult.failed(refusal, retryable=False)
        except (HandlerFaultError, HandlerDisabledError, UnknownHandlerError) as error:
            return CleanupResult.failed(str(error))
        if target == self._spec.target:
            return None
        refusal = (
            f"{TARGET_MOVED}, or the handler is configured differently than at lease time; to clean at "
            "the new target, run `cleanup retry --retarget`: "
            f"this node's handler would touch {target}, and the cluster committed {self._spec.target}"
        )
        return CleanupResult.failed(refusal, retryable=False)

    def _postpone_cleanup(self, answer: NotYet) -> None:
        """Set `self.operation` to an operation that postpones the cleanup.

        A postponement makes no claim, so the resource can still be leased, and no attempt is used up.
        """
        is_locked = isinstance(answer, Locked)
        is_timed = isinstance(answer, TimedWait)
        self.operation = replace(build_postponement(self._resource, answer), is_locked=is_locked, is_timed=is_timed)

    def _build_claim(self, found: str | CleanupResult) -> ClaimCleanup:
        resource = self._resource
        common = (resource.namespace, resource.name, resource.generation, resource.revision, self._context.node_id)
        duration_ms = self.timeout_ms + MARGIN_MS
        if not isinstance(found, str):
            return ClaimCleanup(*common, duration_ms, ABSENT)  # `clean` is not called, so no embargo is needed
        embargo_ms = self._registered.embargo_ms(self.parameters, found)
        if self._is_fenced and self._registered.settings.embargo_ms is None:
            embargo_ms = 0
        if self._is_cached and self._registered.settings.embargo_ms is None:
            embargo_ms = max(embargo_ms, CACHED_MS_MAX)
        row_batches = () if self._tally is None else self._tally.reserved
        return ClaimCleanup(*common, duration_ms, found, embargo_ms or None, self._size_bytes, row_batches)

    def record_failed_claim(self, reason: str) -> None:
        """Count a claim that was refused, or whose outcome is unknown, in the metrics.

        The executor picks the resource again if it is still due.
        """
        if isinstance(self.operation, ClaimCleanup):
            self._context.meter.claim_refused(self._spec.handler, reason)

    def handle_claim_outcome(self, outcome: Outcome, clean_until_ns: int) -> Next | None:
        """Handle the outcome of the proposed claim, postponement or keep.

        Return None if a claim was granted. Otherwise the attempt is over, and the result says what the executor does
        next.
        """
        if isinstance(outcome, CleanupClaimed):
            self._claim, self._claimed_ns = outcome, self._context.monotonic_ns()
            self.report_until_ns = clean_until_ns + MARGIN_MS * NS_PER_MS
            return None
        match self.operation, outcome:
            case _, Refused(reason=reason):
                self.record_failed_claim(reason)
                return Next.REST
            case PostponeCleanup(because=because), CleanupReported(due_ms=due_ms):
                again_in_ms = due_ms - self._context.ledger.clock_ms()
                _log.info("cleanup_not_yet", **self._resource_log_fields(), because=because, again_in_ms=again_in_ms)
            case KeepCleanup(because=because, whole=whole), CleanupReported(state=state):
                self._log_keep(state, because, whole=whole)
            case _:
                raise AssertionError(f"{self.operation!r} had the unexpected outcome {outcome!r}")
        return Next.FREE

    # -- under the claim --------------------------------------------------------------------------------------

    @property
    def _granted_claim(self) -> CleanupClaimed:
        assert self._claim is not None, "the claim must have been granted"
        return self._claim

    def describe_for_gate(self) -> Claimed | None:
        """Return what the gate must know of the target. None if `clean` will not be called."""
        if not isinstance(self._observation, str):
            return None
        return Claimed(self._resource, self._observation, self._sighted)

    def handle_ruling(self, ruling: Ruling) -> bool:
        """Return True if the gate lets the cleanup run. Otherwise set `self.operation` to a report that says why."""
        self._needs_undo = ruling.needs_undo
        if ruling.course is not Course.CLEAN:
            self._log_and_store_report(ruling.to_report(self._resource, self._granted_claim.token))
        return ruling.course is Course.CLEAN

    def needs_cleaning(self, *, is_in_time: bool) -> bool:
        """Return True if the handler's `clean` should be called now that the claim is granted.

        Otherwise set `self.operation` to a report that ends the claim. That happens if `observe` failed, the claim's
        time has run out, this node has lost the leadership, or the handler has changed.
        """
        if not isinstance(self._observation, str):
            self._log_and_store_report(
                build_report(self._key, self._granted_claim.token, self._observation, untouched=True)
            )
        elif not is_in_time:
            self._log_and_store_report(build_not_attempted_report(self._key, self._granted_claim.token, NOT_USED))
        elif not self.is_handler_unchanged():
            self._log_and_store_report(build_not_attempted_report(self._key, self._granted_claim.token, STORES_CHANGED))
        else:
            self._may_delete = True
        return self._may_delete

    def build_call(
        self,
        cluster_id: str,
        founded_ms: int,
        clock_ms: int,
        remaining_s: Callable[[], float],
        nearest_kept: Callable[[str], str],
        count_removable: Callable[[str], int | None] | None = None,
    ) -> CleanupCall:
        """Build the argument for the handler's `clean`.

        `nearest_kept` is a function that takes a target. It returns the target itself if that is kept, or else the
        closest kept folder above it, or else "". `count_removable` is `Gate.count_removable_folders`.
        """
        resource = self._resource
        claim = self._granted_claim
        spec = self._spec
        assert isinstance(self._observation, str), "the target must have been observed before it is cleaned"
        kept = nearest_kept(spec.target.rpartition("/")[0])
        target = self._context.registry.get_current_target(spec)
        within_kept = target.removesuffix(spec.target.removeprefix(kept)) if kept else ""
        skips_trash = resource.grace_ended or resource.is_copied
        make_call: Callable[..., CleanupCall] = CleanupCall
        if self._tally is not None:
            make_call = partial(RowBatchCall, tally=self._tally)
        elif count_removable and (removable := count_removable(spec.target.rpartition("/")[0])) is not None:
            make_call = partial(
                PlaceCall, folders_removable=removable, is_in_place=self._is_in_place, needs_undo=self._needs_undo
            )
        return make_call(
            cluster_id=cluster_id,
            namespace=resource.namespace,
            resource=resource.name,
            generation=resource.generation,
            parameters=self.parameters,
            target=target,
            fencing_token=claim.token,
            idempotency_key=idempotency_key(cluster_id, *self._key, resource.generation, resource.step),
            identity=self._observation,
            attempt=claim.attempt,
            remaining_s=remaining_s,
            still_leading=self._may_still_delete,
            first_identity=resource.first_identity,
            overdue_s=max(0, clock_ms - resource.orphaned_ms - resource.grace_ms) / 1_000,
            erase=(skips_trash and not self._is_in_place) or resource.erasure_id > 0,
            within_kept=within_kept,
            founded_ms=founded_ms,
            is_final=resource.erasure_id > 0,
            only_if_empty=resource.erasure_id > 0 and self._is_unnamed_folder(self._observation),
        )

    def _may_still_delete(self) -> bool:
        """Return True if the handler is still allowed to delete.

        It is allowed while its `clean` call is running, this node is the leader, and the handler's stores are
        unchanged.
        """
        return self._may_delete and self._context.leads() and self.is_handler_unchanged()

    def _must_stop_row_batches(self) -> bool:
        return not self._context.ledger.may_commit_row_batch(self._key, self._granted_claim.token)

    def handle_clean_result(self, result: object, error: BaseException | None) -> None:
        """Build the report for what the handler's `clean` returned or raised, and store it in `self.operation`."""
        self._may_delete = False
        key = self._key
        token = self._granted_claim.token
        if isinstance(error, WrongStore):
            self._context.registry.poll_now(self._spec.handler)
        if error is None and is_valid_result(result):
            report = self._add_size_and_embargo_to_report(build_report(key, token, result), result)
        elif isinstance(error, NotStarted | WrongStore):
            report = build_not_attempted_report(key, token, str(error))
        elif not isinstance(error, Keep):
            is_unanswered = error is TIMED_OUT or isinstance(error, Unanswered)
            report = build_report(key, token, CleanupResult.failed(self._describe_failure(result, error)))
            report = replace(report, unanswered=is_unanswered)
        elif self._resource.erasure_id:
            report = replace(build_keep_report(key, token, Keep(_describe_held_erasure(error))), untouched=True)
        else:
            report = build_keep_report(key, token, error)
        if self._tally is not None:
            report = add_row_batch_counts(report, self._tally)
        self._log_and_store_report(report)

    def _add_size_and_embargo_to_report(self, report: ReportCleanup, result: CleanupResult) -> ReportCleanup:
        """Add to the report how many bytes were deleted, and whether the embargo can end."""
        outlasts_success = self._registered.settings.embargo_after_success or self._is_cached
        lifts = not outlasts_success and report.result in _SUCCESSES
        return replace(report, removed_bytes=valid_size_or_none(result.removed_bytes), lifts_embargo=lifts)

    def _describe_failure(self, result: object, error: BaseException | None) -> str:
        """Return the error message for a `clean` call that raised, timed out or returned an invalid result."""
        match error:
            case None:
                return f"the handler returned {result!r}; it must return a CleanupResult, such as CleanupResult.done()"
            case _ if error is TIMED_OUT:
                return f"timed out after {self.timeout_ms} ms"
            case Unanswered():
                return str(error)
            case asyncio.CancelledError():
                return "the handler cancelled itself"
            case _:
                return f"the handler raised {error!r}"

    # -- the report -------------------------------------------------------------------------------------------

    def _log_and_store_report(self, report: ReportCleanup) -> None:
        """Write a log line if the cleanup has finished, and store the report in `self.operation`.

        The report is not stored if the leadership has ended.
        """
        if (outcome := GONE_OUTCOMES.get(report.result)) is not None:
            if outcome is ALREADY_GONE and isinstance(self._observation, str):
                outcome = self._resource.next_outcome_if_gone(self._observation)
            # Log first: if the report is lost, this line is the only record of the deletion.
            trash = {"in_trash_until": format_moment(report.trash_until_ms)} if report.trash_until_ms else {}
            _log.info("cleanup_done", **self._claim_log_fields(), outcome=End.from_outcome(outcome).value, **trash)
        else:
            # A failure on a single host, or in a store that has changed, does not show that the handler is broken.
            if self._spec.host or not self.is_handler_unchanged():
                report = exempt_from_breaker(report)
            report = self._give_up_if_out_of_attempts(report)
        if self._context.is_over():  # the leadership has ended, but the handler ignored its cancellation
            return
        self._report = report
        self.operation = report

    def _give_up_if_out_of_attempts(self, report: ReportCleanup) -> ReportCleanup:
        """Make a failure permanent if the handler's `attempts_max` is reached.

        A trial attempt under an open circuit breaker is exempt, because it only tests the handler. So is an erasure.
        """
        attempts_max = self._registered.settings.attempts_max
        if report.result is not ReportResult.FAILED or attempts_max is None or self._resource.erasure_id:
            return report
        if self._resource.failures + 1 < attempts_max or self._context.ledger.has_breaker(self._spec.handler):
            return report
        return make_failure_permanent(report, attempts_max)

    def handle_report_outcome(self, outcome: Outcome | None, clock_ms: int) -> Next:
        """Log and count the outcome of the proposed report, and return what the executor does next.

        `outcome` arrived at the cluster time `clock_ms`. It is None if it did not arrive in time.
        """
        report = self._report
        assert report is not None, "the report must have been proposed before its outcome arrives"
        match outcome:
            case CleanupReported() if report.result in GONE_OUTCOMES:
                self._context.meter.cleanup_completed(self._spec.handler, (clock_ms - self._resource.due_ms) / 1_000)
                return Next.CLEANED
            case CleanupReported(state=state) if report.result is ReportResult.KEEP:
                self._log_keep(state, report.error, whole=True)
            case CleanupReported() if report.result is ReportResult.GOES_ON:
                _log.info("cleanup_goes_on", **self._claim_log_fields(), told=report.error)
            case CleanupReported() if report.result is ReportResult.ACCEPTED:
                _log.info("cleanup_accepted", **self._claim_log_fields(), told=report.error)
            case CleanupReported() if report.result is ReportResult.NOT_ATTEMPTED:
                _log.info("cleanup_not_attempted", **self._claim_log_fields(), told=report.error)
            case CleanupReported(state=state):
                _log.warning("cleanup_failed", **self._claim_log_fields(), error=report.error, state=state.value)
            case Refused(message=message):
                # Either an earlier proposal of this report was applied after all, or the claim has expired.
                _log.info("cleanup_report_refused", **self._claim_log_fields(), error=message)
            case None:
                self._context.meter.report_lost(self._spec.handler)
                _log.warning("cleanup_report_lost", **self._claim_log_fields())
            case other:
                raise AssertionError(f"a report had the unexpected outcome {other!r}")
        return Next.FREE

    def list_handlers_left(self, then: Next) -> list[str]:
        """Return the handlers that may have to go on with this resource, after the attempt has ended with `then`."""
        steps = self._resource.steps
        later = [] if steps is None else [each.handler for each in steps.later_cleanups]
        return later if then is Next.CLEANED else [self._spec.handler, *later]

    def end(self) -> None:
        """Finish the attempt.

        If the attempt had a claim, count the attempt in the metrics. Unless the attempt was cancelled, also pass its
        report to the `FailureWatch`.
        """
        self._may_delete = False
        if self._claim is None:
            return
        context = self._context
        report = self._report
        end = AttemptEnd.CANCELLED if report is None else _ENDS[report.result]
        context.meter.attempt_ended(self._spec.handler, end, (context.monotonic_ns() - self._claimed_ns) / NS_PER_S)
        if report is not None:
            context.watch.record_attempt(self._spec.handler, report)

    def _log_keep(self, state: ResourceState, because: str, *, whole: bool) -> None:
        if self._resource.erasure_id:
            _log.info("cleanup_not_yet", **self._resource_log_fields(), because=because)
        elif state is ResourceState.DEAD_LETTER:
            _log.warning("cleanup_kept_too_late", **self._resource_log_fields(), because=because, state=state.value)
        elif whole or self._is_kept:
            _log.info("cleanup_kept", **self._resource_log_fields(), because=because or None, whole=whole)

    def _claim_log_fields(self) -> dict[str, object]:
        claim = self._granted_claim
        return {**self._resource_log_fields(), "token": claim.token, "attempt": claim.attempt}

    def _resource_log_fields(self) -> dict[str, object]:
        return {
            "namespace": self._resource.namespace,
            "resource": self._resource.name,
            "target": self._spec.target,
            "handler": self._spec.handler,
            "last_holder": self._resource.last_holder,
        }


def _has_existed(resource: Resource, ledger: Ledger) -> bool:
    """Return True if an attempt has seen the current cleanup's target, or an earlier cleanup has deleted it."""
    if was_target_found(resource.first_identity):
        return True
    assert resource.cleanup is not None, "a resource that is due must have a cleanup"
    return ledger.has_deleted(resource.namespace, resource.cleanup)


def _describe_held_erasure(keep: Keep) -> str:
    return f"the application still wants to keep it ({keep}); it is erased once that has changed"


def _is_valid_identity(identity: str) -> bool:
    return len(identity) <= IDENTITY_CHARACTERS_MAX and identity.isprintable()
