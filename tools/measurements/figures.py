"""Picks figures from the rows that commands gave, and rounds them for the page.

Without any round, a figure reads `NOT_MEASURED`. So a table can be laid out, and name its commands, before they ran.
"""

import math
import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, override

from tools.measurements.commands import Command, Row, Unusable

NOT_MEASURED = "not measured"
MS_PER_S = 1_000
DIGITS_MIN, DIGITS_MAX = 2, 3


def number(value: float) -> str:
    """Round as in 0.86, 3.3, 57, 844 and 14,400. Further digits would be noise."""
    if not value:
        return "0"
    value = float(f"{value:.{DIGITS_MAX}g}")
    return f"{value:,.{max(0, DIGITS_MIN - 1 - math.floor(math.log10(abs(value))))}f}"


def time(value_ms: float) -> str:
    return f"{number(value_ms)} ms" if round(value_ms) < MS_PER_S else f"{number(value_ms / MS_PER_S)} s"


def ratio(value: float) -> str:
    return f"{value:.2f}"


@dataclass(frozen=True, slots=True)
class Figure:
    """One value for each round. As text it is their median."""

    values: Sequence[float]
    show: Callable[[float], str]

    @override
    def __str__(self) -> str:
        return self.show(statistics.median(self.values)) if self.values else NOT_MEASURED

    def __truediv__(self, other: Figure) -> Figure:
        """The ratio within each round, so that a change of the machine's speed between rounds does not count."""
        return Figure([one / another for one, another in zip(self.values, other.values, strict=True)], ratio)

    @property
    def ranged(self) -> str:
        """The median, with the range of several rounds in brackets."""
        if len(self.values) <= 1:
            return str(self)
        return f"{self} ({self.show(min(self.values))} to {self.show(max(self.values))})"

    @property
    def greatest(self) -> Figure:
        return replace(self, values=sorted(self.values)[-1:])

    def times(self, factor: int) -> Figure:
        return replace(self, values=[factor * each for each in self.values])

    def per_s(self, things: int) -> Figure:
        """Turn the milliseconds that so many things took into a rate."""
        return Figure([things * MS_PER_S / each for each in self.values], number)


@dataclass(frozen=True, slots=True)
class Rounds:
    """The rows of each round of one command. Asking for a field that not exactly one row has raises `Unusable`."""

    name: str
    rounds: Sequence[Sequence[Row]]

    def where(self, **wanted: object) -> Rounds:
        chosen = [[row for row in rows if wanted.items() <= row.items()] for rows in self.rounds]
        return Rounds(f"{self.name} {wanted}", chosen)

    def has(self, name: str) -> bool:
        return any(name in row for rows in self.rounds for row in rows)

    def number(self, name: str) -> Figure:
        return Figure(self._values(name), number)

    def time(self, name: str) -> Figure:
        """The field is in milliseconds. Of a list, the figure is the median."""
        return Figure(
            [statistics.median(each) if isinstance(each, list) else each for each in self._values(name)], time
        )

    def ratio(self, name: str) -> Figure:
        return Figure(self._values(name), ratio)

    def text(self, name: str) -> str:
        return " and ".join(dict.fromkeys(map(str, self._values(name)))) or NOT_MEASURED

    def _values(self, name: str) -> list[Any]:
        found = [[row[name] for row in rows if row.get(name) is not None] for rows in self.rounds]
        if wrong := [each for each in found if len(each) != 1]:
            raise Unusable(f"{self.name} gave {len(wrong[0])} values of {name} instead of one")
        return [each[0] for each in found]


@dataclass(frozen=True, slots=True)
class Table:
    introduction: str
    """The sizes, rounds and versions."""
    header: Sequence[str]
    rows: Sequence[Sequence[str | Figure]]
    """The first cell of a row says what it shows, and depends on no result."""
    growth: Sequence[Row] = ()
    """The rows that the chart below it draws."""


@dataclass(slots=True)
class Plan:
    """Gives a table's declaration its sizes and results, and notes which commands it asks for."""

    small: bool
    rows_of: Callable[[Command], Sequence[Row]] | None = None
    """None before anything has run."""
    commands: list[Command] = field(default_factory=list)

    def size[T](self, full: T, small: T) -> T:
        return small if self.small else full

    def take(self, command: Command, rounds: int = 1) -> Rounds:
        return self.in_turns({command.name: command}, rounds)[command.name]

    def in_turns(self, commands: Mapping[str, Command], rounds: int) -> dict[str, Rounds]:
        """Run each command once in every round, so that a slow minute of the machine hits all of them."""
        taken: dict[str, list[Sequence[Row]]] = {name: [] for name in commands}
        for each in range(1, rounds + 1):
            for name, command in commands.items():
                self.commands.append(replace(command, round=each))
                if self.rows_of is not None:
                    taken[name].append(self.rows_of(self.commands[-1]))
        return {name: Rounds(commands[name].name, rows) for name, rows in taken.items()}


Declaration = Callable[[Plan], Table]


def commands_of(declaration: Declaration, *, small: bool) -> list[Command]:
    plan = Plan(small)
    declaration(plan)
    return plan.commands
