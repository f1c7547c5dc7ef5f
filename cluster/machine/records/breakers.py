"""FORMAT: the record of a handler's circuit breaker."""

from garbagetruck.cluster.machine.records.record import Record


class Breaker(Record, frozen=True):
    """A handler's open circuit breaker, which pauses the handler's cleanups.

    Added in feature level 4.
    """

    handler: str
    reason: str
    since_ms: int
    trial_ms: int
    """The earliest cluster time at which one cleanup may be claimed as a trial of whether the handler works again."""
    pause_ms: int
    """How long the breaker pauses before it next allows one cleanup as a test of the handler.

    A failed test usually doubles the pause, up to `pause_ms_max`.
    """
    pause_ms_max: int
    trial_token: int = 0
    """The token of the one claim that the breaker allows in order to test the handler, or 0 if no test is running."""
    failed_trials: int = 0
