"""Records what has become of each thing that `erase` was given, and derives the exit code from that."""

from collections.abc import Sequence
from dataclasses import dataclass

from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output.errors import exit_code
from garbagetruck.client import Erasure, ErasureState, errors
from garbagetruck.v1.erasure_pb2 import Thing


@dataclass(slots=True, eq=False)
class Item:
    """One thing, or a prefix that could not be dealt with."""

    given: str
    """What the user has typed, or the path, URL or name of what --prefix has found."""
    thing: Thing | None = None
    erasure: Erasure | None = None
    """The cluster's latest answer."""
    error: errors.GarbageTruckError | None = None
    is_listed: bool = False
    """True if --prefix has found it."""

    @property
    def state(self) -> str:
        """A value of `ErasureState`, or else "refused" or "unavailable"."""
        match self.error:
            case None | errors.NotErased():
                return self.erasure.state.value if self.erasure else ErasureState.UNKNOWN.value
            case errors.ResourceNotFound():
                return ErasureState.NOT_FOUND.value
            case errors.Refused():
                return "refused"
            case errors.Unavailable():
                return "unavailable"
            case _:
                return ErasureState.UNKNOWN.value

    @property
    def is_waiting(self) -> bool:
        return self.state == ErasureState.WAITING

    @property
    def exit_code(self) -> Exit:
        """Whatever the reason for which a thing below a prefix is refused, the prefix is then not erased."""
        if self.error is None:
            return Exit.DONE
        if self.is_listed and isinstance(self.error, errors.Refused):
            return Exit.PRECONDITION
        return exit_code(self.error)


def choose_exit_code(items: Sequence[Item]) -> Exit:
    """Return the code of the first thing that failed, or else of one that was not found, or else of one that waits."""
    failed = [each for each in items if each.error is not None]
    failed.sort(key=lambda each: (each.is_waiting, each.state == ErasureState.NOT_FOUND))
    return failed[0].exit_code if failed else Exit.DONE
