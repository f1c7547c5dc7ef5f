"""Detects a place that is declared wrongly, by looking for the files that some of its rows name.

If `place` or `prefix` is wrong, every file looks as if no row referred to it, and would be deleted.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence

from garbagetruck.base.problems import ProblemError
from garbagetruck.base.references import Declaration
from garbagetruck.cluster.cleanup.references.locating import Site
from garbagetruck.cluster.handlers.interface import ABSENT, InvalidParametersError

SAMPLE_ROWS = 50
SAMPLE_ROWS_MIN = 20
"""With fewer rows than this, missing files prove nothing."""
OBSERVE_S_MAX = 10.0

Observe = Callable[[Mapping[str, str]], Awaitable[str]]
"""A function like `Handler.observe`."""


class WrongPlaceError(ProblemError):
    """The rows name no file that was found. The message has no value of a row, since the status shows it."""

    def __init__(self, problem: str, remedy: str, example: str = "") -> None:
        super().__init__(problem, remedy)
        self.example = example
        """An addition to `problem` that shows how one value was read, or ""."""


async def verify_sample(values: Sequence[str], declaration: Declaration, site: Site, observe: Observe) -> bool:
    """Return True if one of the values names an existing file, and False if they are too few to tell.

    Raises `WrongPlaceError` otherwise.
    """
    named = [each for each in values if each.startswith(declaration.prefix) and not declaration.is_excepted(each)]
    if len(named) < SAMPLE_ROWS_MIN:
        return False
    failure = ""
    for value in named:
        parameters = site.build_parameters(declaration.to_path(value))
        try:
            async with asyncio.timeout(OBSERVE_S_MAX):
                if await observe(parameters) != ABSENT:
                    return True
        except InvalidParametersError:
            continue
        except TimeoutError:
            problem = f"the handler {site.handler!r} does not say in time whether the rows' files exist"
            raise WrongPlaceError(problem, "check that its store can be reached") from None
        except Exception as error:  # noqa: BLE001 - a handler may raise anything, and another file may still be found
            failure = type(error).__name__
    if failure:
        problem = f"the handler {site.handler!r} finds none of the files of {len(named)} rows, and fails for some"
        raise WrongPlaceError(f"{problem} ({failure})", "check its store, and also `place` and `prefix`")
    example = f": {named[0]!r} would be {declaration.place}{declaration.to_path(named[0])}"
    problem = f"none of {len(named)} rows names a file that exists, so the place seems to be declared wrongly"
    raise WrongPlaceError(problem, "correct `place` or `prefix`", example)
