"""The kinds of transaction failure that the `sql` handler distinguishes. This module does not import the driver."""

from garbagetruck.cluster.handlers import AttemptError


class ConflictError(AttemptError):
    """The transaction was rolled back because of a conflict with a concurrent transaction. It can be retried."""


class CommitUnknownError(AttemptError):
    """The commit was sent, but it is unknown whether it took effect.

    All other errors mean that nothing was committed.
    """


class LeftoverError(AttemptError):
    """Rows remain after the cleanup's steps: the `observe` query still finds them, or they reference a deleted row."""


def copy_error_with_advice(error: AttemptError, advice: str) -> AttemptError:
    """Return a copy of the error with `advice` appended to its message."""
    return type(error)(f"{error}; {advice}", retryable=error.retryable, of_target=error.of_target)
