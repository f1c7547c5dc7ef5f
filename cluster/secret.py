"""Wraps passwords and other secrets in the settings, so that they are never printed by accident."""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import override

HIDDEN = "********"


@dataclass(frozen=True, slots=True)
class Secret:
    """A secret string that is masked in `config show`, in log lines and in tracebacks."""

    value: str
    file: Path | None = None
    """The file from which the secret was read, if any."""

    @override
    def __repr__(self) -> str:
        return f"Secret({HIDDEN})"

    @override
    def __str__(self) -> str:
        return HIDDEN


def reveal(value: object) -> object:
    """Return a copy of a configuration value in which each `Secret`, at any depth, is replaced by its plain text."""
    match value:
        case Secret():
            return value.value
        case Mapping():
            return {key: reveal(each) for key, each in value.items()}
        case list() | tuple():
            return [reveal(each) for each in value]
        case _:
            return value


def iter_secrets(value: object) -> Iterator[Secret]:
    """Yield each `Secret` in a configuration value, at any depth."""
    match value:
        case Secret():
            yield value
        case Mapping():
            for each in value.values():
                yield from iter_secrets(each)
        case list() | tuple():
            for each in value:
                yield from iter_secrets(each)
        case _:
            pass
