"""The base of the errors that say what is wrong, and what to do about it."""


class ProblemError(Exception):
    """The message is `prefix`, `problem` and `remedy`. A caller that words its own takes the last two."""

    def __init__(self, problem: str, remedy: str, *, prefix: str = "") -> None:
        super().__init__(f"{prefix}{problem}; {remedy}")
        self.problem = problem
        self.remedy = remedy
