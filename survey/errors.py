"""The error that voids a survey, because only a complete one says anything about a file."""

from enum import Enum, auto


class Failure(Enum):
    """Why a place or a database cannot be read whole."""

    MISSING_LIBRARY = auto()
    BROKEN_LIBRARY = auto()
    SETTINGS = auto()
    PERMISSION = auto()
    NOT_FOUND = auto()
    UNREACHABLE = auto()
    REFUSED = auto()
    INVALID_ANSWER = auto()


class SurveyError(Exception):
    """Raised if a place or a database cannot be read whole. Its texts contain no credential."""

    def __init__(self, failure: Failure, problem: str, remedy: str) -> None:
        super().__init__(f"{problem}; {remedy}")
        self.failure = failure
        self.problem = problem
        self.remedy = remedy
