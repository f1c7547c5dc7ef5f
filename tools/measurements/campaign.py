"""Takes the results that some tables lack, and writes each table as soon as all of its commands have succeeded."""

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from garbagetruck.cli.commands.bench import draw_growth_chart
from garbagetruck.cli.output.render import print_note
from tools.measurements import machine, page, results, running
from tools.measurements.commands import Command, Disturbed, Row, Unusable
from tools.measurements.figures import Declaration, Plan, commands_of
from tools.measurements.results import Result, Results

TRIES_MAX = 2


class CodeChanged(Exception):
    """Further results would be of other code than the earlier ones."""


@dataclass(slots=True)
class Campaign:
    tables: Mapping[str, Declaration]
    """All that the page has."""
    results: Results
    path: Path
    """The page to write."""
    small: bool
    failures: dict[str, list[str]] = field(default_factory=dict)
    """By the name of the table."""
    remarks: list[str] = field(default_factory=list)

    def commands(self, names: Sequence[str]) -> list[Command]:
        return [each for name in names for each in commands_of(self.tables[name], small=self.small)]

    def lacking(self, names: Sequence[str]) -> list[Command]:
        return [each for each in self.commands(names) if self.results.find(each) is None]

    def take(self, names: Sequence[str]) -> None:
        """Raises `CodeChanged`."""
        for name in names:
            began_s = time.monotonic()
            print_note(f"=== {name}; {self.forecast(names[names.index(name) :])}")
            for command in self.lacking([name]):
                self._take(name, command)
            is_written = name not in self.failures and self._write([name])
            print_note(
                f"=== {name}: {'written' if is_written else 'NOT WRITTEN'} after {time.monotonic() - began_s:.0f} s"
            )
        if not self.failures and not self.lacking(list(self.tables)):
            self._write(list(self.tables))

    def forecast(self, names: Sequence[str]) -> str:
        lacking = self.lacking(names)
        minutes = "" if self.small else f", which usually take {sum(each.usual_s for each in lacking) / 60:.0f} minutes"
        return f"{len(lacking)} of {len(self.commands(names))} commands are left{minutes}"

    def _take(self, table: str, command: Command) -> None:
        title = command.name + (f", round {command.round}" if command.round > 1 else "")
        for attempt in range(1, TRIES_MAX + 1):
            log = self.results.path(command, f".{attempt}.log")
            if was_busy := not self.small and machine.stays_busy():
                print_note(f"{title}: the machine is busy with other work, and the page will say so")
            began_s = time.monotonic()
            try:
                rows = running.run(command, log)
            except Unusable as error:
                print_note(f"{title}: failed after {time.monotonic() - began_s:.0f} s: {error}")
                if isinstance(error, Disturbed) and attempt < TRIES_MAX:
                    self.remarks.append(f"{title} was tried again: {error}; see {log}")
                    continue
                self.failures.setdefault(table, []).append(f"{title}: {error}; see {log}")
                return
            took_s = time.monotonic() - began_s
            if results.code_digest() != self.results.code:
                raise CodeChanged
            self.results.save(command, Result(rows, took_s, was_busy))
            print_note(f"{title}: {took_s:.0f} s" + ("" if self.small else f", usually {command.usual_s:.0f} s"))
            return

    def _write(self, names: Sequence[str]) -> bool:
        """The sentence about the machine changes only with all tables. Until then each new one names its own."""
        is_whole = len(names) == len(self.tables)
        parts = {page.MACHINE: page.machine_part(self.results.machine)} if is_whole else {}
        for name in names:
            try:
                table = self.tables[name](Plan(self.small, self._rows_of))
            except Unusable as error:
                self.failures[name] = [str(error)]
                return False
            remarks = [] if is_whole else [f"This table was taken apart from the others, on {self.results.machine}."]
            if any(self._result_of(each).was_busy for each in self.commands([name])):
                remarks.append("Other work kept the machine busy when a part of it was taken.")
                self.remarks.append(f"{name} was taken on a busy machine; `--anew {name}` takes it again")
            parts[name] = page.table_part(table, remarks)
            if table.growth:
                draw_growth_chart(table.growth, self.path.with_name(page.CHART))
        self.path.write_text(page.with_parts(self.path.read_text(encoding="utf-8"), parts), encoding="utf-8")
        return True

    def _result_of(self, command: Command) -> Result:
        result = self.results.find(command)
        assert result is not None, "only complete tables are written"
        return result

    def _rows_of(self, command: Command) -> list[Row]:
        return self._result_of(command).rows
