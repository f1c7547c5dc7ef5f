"""The failures of a transaction that the handler tells apart. They need no driver."""

from garbagetruck.cluster.handlers import AttemptError


class ConflictError(AttemptError):
    """The transaction was rolled back because of a concurrent one. It can be repeated."""


class CommitUnknownError(AttemptError):
    """The commit was sent, and may have taken effect. After any other error nothing has changed."""
