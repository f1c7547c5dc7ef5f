"""A secret in the settings, which is shown nowhere until it is revealed on purpose."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from typing_extensions import override

HIDDEN = "********"


@dataclass(frozen=True, slots=True)
class Secret:
    """Text that is shown nowhere: neither by `config show` nor in a log line nor in a traceback."""

    value: str
    file: Path | None = None
    """The file that it was read from, if any."""

    @override
    def __repr__(self) -> str:
        return f"Secret({HIDDEN})"

    @override
    def __str__(self) -> str:
        return HIDDEN


def reveal(value: object) -> object:
    """Copy a value of the configuration, with each secret in the clear, at any depth."""
    match value:
        case Secret():
            return value.value
        case Mapping():
            return {key: reveal(each) for key, each in value.items()}
        case list() | tuple():
            return [reveal(each) for each in value]
        case _:
            return value


def secrets_in(value: object) -> Iterator[Secret]:
    """Yield the secrets in a value of the configuration, at any depth."""
    match value:
        case Secret():
            yield value
        case Mapping():
            for each in value.values():
                yield from secrets_in(each)
        case list() | tuple():
            for each in value:
                yield from secrets_in(each)
        case _:
            pass
