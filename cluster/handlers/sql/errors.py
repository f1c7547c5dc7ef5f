"""The failures of a transaction that the handler tells apart. They need no driver."""

from garbagetruck.cluster.handlers import AttemptError


class ConflictError(AttemptError):
    """The transaction was rolled back because of a concurrent one. It can be repeated."""


class CommitUnknownError(AttemptError):
    """The commit was sent, and may have taken effect. After any other error nothing has changed."""


class LeftoverError(AttemptError):
    """The steps have left rows: `observe` still finds them, or a foreign key refers to a deleted row."""


def with_advice(error: AttemptError, advice: str) -> AttemptError:
    """The same failure, with a remedy at the end of its message."""
    return type(error)(f"{error}; {advice}", retryable=error.retryable, of_target=error.of_target)
