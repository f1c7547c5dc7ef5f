"""Circuit breakers, which pause a handler's cleanups while the handler keeps failing.

The leader opens a breaker. While it is open, no cleanup of that handler is claimed, so an outage creates no dead
letters. After a pause, one *trial* cleanup is allowed. If the trial succeeds the breaker closes, and if it fails the
pause usually doubles: see `end_trial`. An operator may close the breaker sooner.

Invariant: an open breaker allows one claim at a time, the trial. The end of any other claim does not affect the
breaker.
"""

from msgspec.structs import replace

from garbagetruck.cluster.machine.records import Breaker, EventType, ReportResult, Resource, sentences
from garbagetruck.cluster.machine.records.operations import CloseBreaker, OpenBreaker
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, Reason, Refused, build_quota_refusal
from garbagetruck.cluster.machine.records.sentences import Sentence
from garbagetruck.cluster.machine.records.validation import HANDLER_BYTES_MAX, REASON_BYTES_MAX
from garbagetruck.cluster.machine.state import State

BREAKERS_MAX = 1_000
"""The maximum number of breakers that can be open at the same time.

No real configuration has this many handlers. Beyond the limit, a failing handler simply gets no breaker.
"""
PAUSE_MS_MIN = 100
PAUSE_MS_MAX = 86_400_000
SUCCESSFUL_RESULTS = frozenset({ReportResult.DONE, ReportResult.ALREADY_GONE, ReportResult.GOES_ON})
"""The results that close an open circuit breaker, if its trial reports them."""


def open_breaker(state: State, operation: OpenBreaker) -> Acknowledged | Refused:
    """Open a handler's circuit breaker. Do nothing if it is already open."""
    handler = operation.handler
    if not 0 < len(handler.encode()) <= HANDLER_BYTES_MAX:
        return Refused(Reason.INVALID_ARGUMENT, f"handler: must have from 1 to {HANDLER_BYTES_MAX} bytes", "handler")
    if handler in state.breakers:
        return Acknowledged()
    if len(state.breakers) >= BREAKERS_MAX:
        return build_quota_refusal("the cluster", "breakers_max", BREAKERS_MAX)
    pause_ms = min(max(operation.pause_ms, PAUSE_MS_MIN), PAUSE_MS_MAX)
    pause_ms_max = min(max(operation.pause_ms_max, pause_ms), PAUSE_MS_MAX)
    reason = operation.reason.encode()[:REASON_BYTES_MAX].decode("utf-8", "ignore")
    breaker = Breaker(handler, reason, state.clock_ms, state.deadline_after_ms(pause_ms), pause_ms, pause_ms_max)
    state.breakers.put(handler, breaker)
    state.emit(EventType.BREAKER_OPENED, detail=sentences.describe_breaker_opened(handler, reason, pause_ms))
    return Acknowledged()


def close_breaker(state: State, operation: CloseBreaker) -> Acknowledged | Refused:
    """Close a breaker at an operator's request."""
    if operation.handler not in state.breakers:
        return Refused(Reason.NOT_PAUSED, f"no breaker is open for handler {operation.handler!r}", "handler")
    detail = sentences.describe_breaker_closed(operation.handler, operation.actor, operation.reason)
    _close_breaker(state, operation.handler, detail, actor=operation.actor)
    return Acknowledged()


def breaker_allows(state: State, handler: str) -> bool:
    """Return True if the handler's breaker is closed, or is open but ready for a trial."""
    breaker = state.breakers.get(handler)
    return breaker is None or (not breaker.trial_token and breaker.trial_ms <= state.clock_ms)


def refuse_if_breaker_open(state: State, handler: str) -> Refused | None:
    """Return a refusal if the handler's open breaker forbids starting a cleanup now, otherwise None."""
    breaker = state.breakers.get(handler)
    if breaker is None or breaker_allows(state, handler):
        return None
    why = f"the breaker of handler {handler!r} is open: {breaker.reason}"
    return Refused(Reason.CLEANUPS_PAUSED, why, retry_after_ms=max(0, breaker.trial_ms - state.clock_ms))


def begin_trial(state: State, handler: str, token: int) -> None:
    """If the handler's circuit breaker is open, use the claim with this token as its trial."""
    breaker = state.breakers.get(handler)
    if breaker is not None:
        state.breakers.put(handler, replace(breaker, trial_token=token))


def end_trial(state: State, claimed: Resource, result: ReportResult, *, of_target: bool = False) -> None:
    """Update the handler's open breaker if this attempt was its trial.

    Pass `FAILED` for an attempt that timed out. `of_target` means that the failure was specific to this cleanup's
    target, and so is no evidence against the handler.
    """
    assert claimed.cleanup is not None and claimed.claim is not None, (
        "a claimed resource must have a cleanup and a claim"
    )
    handler = claimed.cleanup.handler
    breaker = state.breakers.rows.get(handler)
    if breaker is None or breaker.trial_token != claimed.claim.token:
        return
    if result in SUCCESSFUL_RESULTS:
        _close_breaker(state, handler, sentences.describe_trial_succeeded(handler))
    elif result is ReportResult.FAILED and not of_target:
        # Do not double the pause if this cleanup has failed before: the handler may be healthy, and only this cleanup
        # broken. The cleanup's own retry delay already grows with each failure.
        keeps_pause = claimed.failures and state.features.steady_trials
        pause_ms = breaker.pause_ms if keeps_pause else min(2 * breaker.pause_ms, breaker.pause_ms_max)
        changed = replace(
            breaker,
            trial_ms=state.deadline_after_ms(pause_ms),
            pause_ms=pause_ms,
            trial_token=0,
            failed_trials=breaker.failed_trials + 1,
        )
        state.breakers.put(handler, changed)
        state.emit(
            EventType.BREAKER_OPENED, detail=sentences.describe_trial_failed(handler, changed.failed_trials, pause_ms)
        )
    else:
        # This trial was inconclusive, for example because the handler did not run, so allow another.
        state.breakers.put(handler, replace(breaker, trial_token=0))


def _close_breaker(state: State, handler: str, detail: Sentence, *, actor: str = "") -> None:
    state.breakers.pop(handler)
    state.emit(EventType.BREAKER_CLOSED, holder=actor, detail=detail)
