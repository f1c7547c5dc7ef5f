"""How a built-in handler tells `config check` both problems and warnings. This is not offered to plug-ins.

A problem makes the check fail. A warning changes no exit code, so it is the form for every new finding about a
configuration that passed the check of an earlier release.
"""

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import override

from garbagetruck.cluster.handlers.interface import Handler


@dataclass(frozen=True, slots=True, kw_only=True)
class Findings:
    """What a handler found in its environment. Each entry is one sentence with its remedy, and has no secret."""

    problems: Sequence[str] = ()
    warnings: Sequence[str] = ()
    """What may keep the handler from cleaning, or could not be tested. `config check` adds the handler's name."""
    notes: Sequence[str] = ()
    """What even a correct configuration may be told, such as a right that its store has no way to test."""
    marks: Sequence[bytes] = ()
    """The marks that clusters have left in, above or below a place. The caller knows whose they are."""


class ExaminingHandler(Handler):
    """A handler whose check can also warn. It implements `examine` instead of `check`."""

    @abstractmethod
    def examine(self) -> Findings:
        """Check the handler's environment, under the rules of `Handler.check`."""

    @override
    def check(self) -> Sequence[str]:
        return self.examine().problems
