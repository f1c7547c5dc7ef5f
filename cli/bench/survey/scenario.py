"""Makes the data of the scenario `survey` once, and then runs the programs in turns. It needs no cluster."""

import contextlib
import os
import signal
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import uvloop

from garbagetruck.base.units import MIB, NS_PER_S
from garbagetruck.cli.bench.load import Row, Run, merge_rounds_by_median, milliseconds
from garbagetruck.cli.bench.survey import databases, django_project, programs, uploads
from garbagetruck.cli.bench.survey.programs import Program
from garbagetruck.cli.bench.survey.timing import Timed, time_program
from garbagetruck.cli.exits import TERMINATION_SIGNALS, override_signal_handler
from garbagetruck.storage.embedded.server import find_binaries

FILES = 100_000
FILES_MIN = 100
"""A smaller `--operations` is raised to this, so that every table of the site has rows and mentions."""
GROWTH = 10
"""The larger place has so many times the files."""


def measure(run: Run, rounds: int) -> list[Row]:
    """Return the median row of each program. Raise `BenchError` if one fails, or gives a wrong answer."""
    files = max(run.operations or FILES, FILES_MIN)
    with _make_folder() as folder, databases.run_server(folder) as server:
        run.print_progress(f"measuring PostgreSQL {uvloop.run(databases.read_version(server))}")
        bench = _Bench(run, folder, server)
        run.print_progress(f"creating a site with {files:,} files")
        site_bytes = uvloop.run(databases.create_site(server, "site", files))
        search = programs.search(server.make_dsn("site"), folder / "orphans.txt", files)
        dump = programs.dump(find_binaries().folder / "pg_dump", server.make_dsn("site"), files)
        survey, scan = bench.create_place("small", files)
        large_survey, large_scan = bench.create_place("large", GROWTH * files)
        manage = django_project.write_project(folder / "django", folder / "small", server.port, "small")
        os.sync()  # or the kernel would write the new files while a program is measured
        for warm_up in (programs.verbose_dry_run(manage, folder / "small", files), survey, scan, dump):
            bench.time(warm_up)

        def take_turns() -> list[Row]:
            rival = bench.measure(programs.dry_run(manage, files))
            surveyed = bench.measure(survey, against=rival)
            scanned = bench.measure(scan, against=rival)
            dumped = bench.measure(dump)
            searched = bench.measure(search, against=dumped) | {"database_mib": round(site_bytes / MIB)}
            grown = bench.measure(large_survey, against=surveyed), bench.measure(large_scan, against=scanned)
            return [rival, surveyed, scanned, dumped, searched, *grown]

        measured = [take_turns() for _ in range(rounds)]
    return [merge_rounds_by_median(same) for same in zip(*measured, strict=True)]


@dataclass(frozen=True, slots=True)
class _Bench:
    run: Run
    folder: Path
    server: databases.Server

    def create_place(self, name: str, files: int) -> tuple[Program, Program]:
        """Create a folder and a database of this name. Return their survey and their scan."""
        self.run.print_progress(f"creating {files:,} files and their rows")
        media = self.folder / name
        dsn = self.server.make_dsn(name)
        uploads.create_files(media, files)
        uvloop.run(databases.create_uploads(self.server, name, files))
        return programs.survey(dsn, media, files), programs.scan(dsn, media, files)

    def time(self, program: Program) -> Timed:
        timed = time_program(program.name, program.command, self.folder, {"PGPASSWORD": self.server.password})
        program.check(timed.output)
        return timed

    def measure(self, program: Program, *, against: Row | None = None) -> Row:
        """Run a program, and return its row. Its `ratio` is its time divided by that of the other row."""
        before_s = self.server.read_cpu_time_s()
        timed = self.time(program)
        took_ms = milliseconds(timed.elapsed_ns)
        row: Row = {
            "scenario": self.run.scenario,
            "target": program.target,
            "program": program.name,
            "operations": program.size,
            "took_ms": took_ms,
            "client_cpu_s": round(timed.cpu_s, 2),
            "server_cpu_s": round(self.server.read_cpu_time_s() - before_s, 2),
            "peak_mib": round(timed.peak_mib, 1),
            "errors": 0,
        }
        if against and isinstance(other_ms := against["took_ms"], float):
            row["ratio"] = round(took_ms / other_ms, 2)
        seconds = timed.elapsed_ns / NS_PER_S
        self.run.print_progress(f"{program.name} of {program.target}, {program.size:,}: {seconds:.2f} s")
        return row


@contextlib.contextmanager
def _make_folder() -> Iterator[Path]:
    temporary = tempfile.TemporaryDirectory(prefix="garbagetruck-bench-")
    try:
        folder = Path(temporary.name).resolve()
        folder.chmod(0o711)  # under root, the server runs as another account
        yield folder
    finally:
        with override_signal_handler([signal.SIGINT, *TERMINATION_SIGNALS], signal.SIG_IGN):
            temporary.cleanup()  # a second Ctrl-C must not leave a million files behind
