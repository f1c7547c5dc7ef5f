"""The typed settings of the cleanup executor and its circuit breakers."""

from dataclasses import dataclass

from garbagetruck.cluster.handlers.settings import ATTEMPT_TIMEOUT_MS_MAX
from garbagetruck.cluster.machine.records import LONG_CLAIM_MS_MAX, Bounds

GROUP_MAX = 256
"""The most cleanups in one group, and so in one proposal.

The commit queue would split a larger proposal into several batches.
"""
CALLED_WITHIN_MS = 1_000
"""How long the cluster counts as busy after an application's write.

While the cluster is busy, API calls take priority over cleanups.
"""
MARGIN_MS = 1_000
"""How much longer a cleanup's claim lasts than the timeout of its attempt."""
assert Bounds().claim_ms_max >= ATTEMPT_TIMEOUT_MS_MAX + MARGIN_MS, "a claim must be able to outlast an attempt"
LONG_ATTEMPT_MS_MAX = 24 * 3_600_000
"""The largest `attempt_timeout` that a handler's table in the configuration may set."""
assert LONG_CLAIM_MS_MAX >= LONG_ATTEMPT_MS_MAX + MARGIN_MS, "a long claim must be able to outlast a long attempt"


@dataclass(frozen=True, slots=True, kw_only=True)
class BreakerSettings:
    """The settings that decide when a handler's circuit breaker opens, and how long it waits between trial attempts."""

    failures_min: int = 10
    """The minimum number of failed attempts within the window for the breaker to open. 0 disables the breaker."""
    share: float = 0.5
    """The breaker opens only if more than this fraction of the attempts within the window have failed."""
    window_ms: int = 60_000
    pause_ms: int = 5_000
    """How long a breaker pauses its handler before it allows one trial attempt, in cluster time.

    The pause doubles after each failed trial.
    """
    pause_ms_max: int = 300_000


@dataclass(frozen=True, slots=True, kw_only=True)
class ExecutorSettings:
    """The limits and timeouts of the cleanup executor.

    Due cleanups that would exceed a limit wait until there is room.
    """

    slots_max: int = 64
    """The maximum number of concurrent attempts, over all handlers. `file_attempts_max` can allow more."""
    file_attempts_max: int = 0
    """The most concurrent attempts for a fast handler of files or of an object store, regardless of `slots_max`.

    It applies only to handlers that do not set their own `slots`. With 0, they get no extra attempts.
    """
    attempt_timeout_ms: int = 30_000
    """The timeout of an attempt, counted from when its claim is proposed. A handler can override it."""
    observe_timeout_ms: int = 10_000
    """The timeout for a handler's `observe` call, which inspects the target before the claim is proposed."""
    rest_ms: int = 250
    """The delay before a cleanup is tried again after its claim was refused or lost."""
    resting_max: int = 1_000
    """The limit on cleanups that are waiting to retry a refused or lost claim.

    At this limit, the executor stops starting new cleanups, because so many failed claims show that the cluster is not
    granting any at the moment.
    """
    idle_pause_ms: int = 50
    """How long the executor sleeps before it looks for work again, when none of the due cleanups could be started."""
    report_retry_ms_min: int = 50
    report_retry_ms_max: int = 1_000
    breaker: BreakerSettings = BreakerSettings()
    cancel_ms_max: int = 5_000
    """How long to wait for cancelled attempts to stop. After that they are abandoned, and an error is logged."""
