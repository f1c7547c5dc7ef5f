"""The response and error types for Kubernetes API requests. They can be imported without the optional dependencies."""

from dataclasses import dataclass

from garbagetruck.cluster.handlers import AttemptError


class ApiError(AttemptError):
    """A request to the Kubernetes API failed.

    `untouched` is True if the request certainly had no effect, because it was not sent or the API server rejected it.
    """

    def __init__(self, error: str, *, untouched: bool = True, of_target: bool = False) -> None:
        super().__init__(error, of_target=of_target)
        self.untouched = untouched


@dataclass(frozen=True, slots=True, repr=False)
class ApiResponse:
    """An HTTP response from the Kubernetes API server."""

    status: int
    body: bytes
    date_s: float | None
    """The server's Unix time in seconds, from the `Date` header. None if the header is missing or invalid."""
    again_in_s: float | None
    secrets: tuple[str, ...]
    """The credentials that were sent with the request. They must be redacted if the body is shown."""
