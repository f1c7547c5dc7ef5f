"""The error of a request to an object store, and what it means for a cleanup that has deleted nothing yet."""

from dataclasses import dataclass
from typing import override

from garbagetruck.cluster.handlers.interface import CleanupResult, NotYet, ObservationError


@dataclass(eq=False)
class BucketError(Exception):
    """A request to an object store failed. The message is written for the operator."""

    error: str
    retryable: bool = True
    """False if a retry would fail in the same way."""
    of_target: bool = False
    """True if the failure concerns only one object, and not the whole store."""
    denied: bool = False
    """True if the store rejected the credentials, or they lack the permission for the request."""
    put_off: bool = False
    """True if the store is throttling requests or is temporarily unavailable.

    This does not count as a failed attempt.
    """
    again_in_s: float | None = None

    @override
    def __str__(self) -> str:
        return self.error

    def to_observation_failure(self) -> NotYet | ObservationError:
        """Return what `observe` raises for this error."""
        if self.put_off:
            return NotYet(str(self), again_in_s=self.again_in_s)
        return ObservationError(str(self), retryable=self.retryable, of_target=self.of_target)

    def to_untouched_result(self) -> CleanupResult:
        """Return the result of an attempt that has met this error before its first deletion."""
        if self.put_off:
            return CleanupResult.accepted(str(self), again_in_s=self.again_in_s, put_off=True, untouched=True)
        return CleanupResult.failed(
            str(self), retryable=self.retryable, again_in_s=self.again_in_s, of_target=self.of_target, untouched=True
        )
