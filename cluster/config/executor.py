"""The typed settings of the cleanup executor and its circuit breakers."""

from dataclasses import dataclass

from garbagetruck.cluster.handlers.settings import ATTEMPT_TIMEOUT_MS_MAX
from garbagetruck.cluster.machine.model import LONG_CLAIM_MS_MAX, Bounds

BATCH_MAX = 256
"""Cleanups in one proposal. The commit queue would cut a larger one in parts."""
CALLED_WITHIN_MS = 1_000
"""For so long after a call, cleanups yield to the next one."""
MARGIN_MS = 1_000
"""A claim lasts this much longer than its attempt."""
assert Bounds().claim_ms_max >= ATTEMPT_TIMEOUT_MS_MAX + MARGIN_MS, "every feature level grants such a claim"
LONG_ATTEMPT_MS_MAX = 24 * 3_600_000
"""The most that a handler's own table may set."""
assert LONG_CLAIM_MS_MAX >= LONG_ATTEMPT_MS_MAX + MARGIN_MS, "the machine grants the longest claim"


@dataclass(frozen=True, slots=True, kw_only=True)
class BreakerSettings:
    """When a handler's breaker opens, and how long it waits between trials."""

    failures_min: int = 10
    """The breaker opens only after this many failures within the window; 0: it never opens."""
    share: float = 0.5
    """The failures must also exceed this share of the attempts in the window."""
    window_ms: int = 60_000
    pause_ms: int = 5_000
    """From its opening to the first trial, in cluster time; twice as long after each trial that fails."""
    pause_ms_max: int = 300_000


@dataclass(frozen=True, slots=True, kw_only=True)
class ExecutorSettings:
    """Bounds of the executor. Claims beyond a bound are not proposed; what is due waits its turn."""

    slots_max: int = 64
    """Attempts at once, over all handlers."""
    file_attempts_max: int = 0
    """A quick `file` or `s3` handler without a bound of its own may run this many, whatever `slots_max` is."""
    attempt_timeout_ms: int = 30_000
    """How long an attempt may take, from the proposal of its claim, unless its handler has its own."""
    observe_timeout_ms: int = 10_000
    """How long a target may take to be observed, before its claim is proposed."""
    rest_ms: int = 250
    """How long a cleanup is left alone after its claim was refused or lost."""
    resting_max: int = 1_000
    """With this many resting cleanups nothing is started, since the cluster evidently grants no claims."""
    idle_pause_ms: int = 50
    """The pause before waiting for work again, when none of the waiting cleanups could be started."""
    report_retry_ms_min: int = 50
    report_retry_ms_max: int = 1_000
    breaker: BreakerSettings = BreakerSettings()
    cancel_ms_max: int = 5_000
    """How long cancelled attempts may take to stop, before they are left behind with an error in the log."""
