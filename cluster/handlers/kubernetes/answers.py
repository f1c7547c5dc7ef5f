"""What a request to an API server comes to. It needs none of the extra's libraries."""

from dataclasses import dataclass

from garbagetruck.cluster.handlers import AttemptError


class ApiError(AttemptError):
    """A request has failed. `untouched`: it was not sent, or the API server itself has refused it."""

    def __init__(self, error: str, *, untouched: bool = True, of_target: bool = False) -> None:
        super().__init__(error, of_target=of_target)
        self.untouched = untouched


@dataclass(frozen=True, slots=True, repr=False)
class ApiResponse:
    status: int
    body: bytes
    date_s: float | None
    """The server's time of day."""
    again_in_s: float | None
    secrets: tuple[str, ...]
    """What must be hidden if the body is shown."""
