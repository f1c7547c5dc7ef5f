"""The base class for errors that state both a problem and its remedy."""


class ProblemError(Exception):
    """An error whose message has the form "<prefix><problem>; <remedy>".

    A caller that builds a different message can use the `problem` and `remedy` attributes.
    """

    def __init__(self, problem: str, remedy: str, *, prefix: str = "") -> None:
        super().__init__(f"{prefix}{problem}; {remedy}")
        self.problem = problem
        self.remedy = remedy
