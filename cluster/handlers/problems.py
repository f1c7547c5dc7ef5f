"""The record in which a built-in handler tells the registry why it cannot work. This is not offered to plug-ins."""

from dataclasses import dataclass

from garbagetruck.base.reasons import WarningReason


@dataclass(frozen=True, slots=True)
class HandlerProblem:
    """Why a handler cannot work, as the node's status shows it."""

    text: str
    reason: WarningReason | None = None
    """The code by which programs recognise the problem. None if it has no code of its own."""


class HandlerProblemError(Exception):
    """The base class of errors from `start`, `probe` or `identify_stores` that carry a `HandlerProblem`."""

    def __init__(self, problem: HandlerProblem) -> None:
        super().__init__(problem.text)
        self.problem = problem
