"""The programs that the scenario `survey` compares, each with the answer that it must give."""

import json
import sys
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from garbagetruck.base import children
from garbagetruck.cli.bench.load import BenchError
from garbagetruck.cli.bench.subject import GARBAGETRUCK
from garbagetruck.cli.bench.survey import content, uploads

OURS = (*children.python(), "-m", "garbagetruck.cli.bench.survey.ours")
SCAN_CLASSES = ("referenced", "mentioned", "unexplained")


@dataclass(frozen=True, slots=True)
class Program:
    """A command that is measured as a whole."""

    name: str
    target: str
    size: int
    """The number of files that it lists, or of the names that are searched for."""
    command: Sequence[object]
    read: Callable[[str], set[str]]
    """Turns its output into a set of findings."""
    expected: Callable[[], set[str]]

    def check(self, output: str) -> None:
        """Raise `BenchError` unless this output has exactly the expected findings."""
        found = self.read(output)
        expected = self.expected()
        if found != expected:
            raise BenchError(
                f"{self.name} of {self.target} gave a wrong answer:"
                f" it lacks {_describe(expected - found)}, and has {_describe(found - expected)} too many"
            )


def survey(dsn: str, media: Path, files: int) -> Program:
    command = (*OURS, "survey", dsn, media)
    return Program("survey", "self", files, command, _read_lines, lambda: _make_paths(uploads.list_orphans(files)))


def dry_run(manage: Path, files: int) -> Program:
    """Return the rival with its defaults, with which it only counts the unused files."""
    command = (sys.executable, manage, "cleanup_unused_media", "--dry-run")
    return Program("survey", "django-unused-media", files, command, _read_lines, lambda: _summarize_dry_run(files))


def verbose_dry_run(manage: Path, media: Path, files: int) -> Program:
    """Return the rival with the flag that makes it list the unused files."""

    def expected() -> set[str]:
        paths = {str(media / each) for each in _make_paths(uploads.list_orphans(files))}
        return {"Files to remove:", *paths, *_summarize_dry_run(files)}

    command = (*dry_run(manage, files).command, "--verbosity", 2)
    return Program("survey", "django-unused-media", files, command, _read_lines, expected)


def scan(dsn: str, media: Path, files: int) -> Program:
    """Return the whole command. It knows no column, so an orphan counts as mentioned if its short name recurs."""

    def read(output: str) -> set[str]:
        report = json.loads(output)
        named, mentioned, unexplained = (report[each]["count"] for each in SCAN_CLASSES)
        return {f"{named} named", f"{mentioned + unexplained} others", f"most are garbage: {unexplained > mentioned}"}

    orphans = len(uploads.list_orphans(files))
    expected = {f"{files - orphans} named", f"{orphans} others", "most are garbage: True"}
    flags = ("--folder", media, "--database", dsn, "--older-than", "0s", "-o", "json")
    return Program("scan", "self", files, (*GARBAGETRUCK, "scan", *flags), read, lambda: expected)


def search(dsn: str, listed: Path, files: int) -> Program:
    """Return the search for all orphans, and write their paths to `listed`."""
    orphans = uploads.list_orphans(files)
    listed.write_text("".join(f"{uploads.make_path(each)}\n" for each in orphans), encoding="utf-8")
    command = (*OURS, "search", dsn, listed)
    mentioned = content.list_mentioned(files)
    return Program("search", "self", len(orphans), command, _read_lines, lambda: _make_paths(mentioned))


def dump(pg_dump: Path, dsn: str, files: int) -> Program:
    """Return a plain dump. Without `--no-sync` it fails, because it cannot sync that file."""
    command = (pg_dump, "--file", "/dev/null", "--no-sync", dsn)
    return Program("search", "pg_dump", len(uploads.list_orphans(files)), command, _read_lines, set)


def _summarize_dry_run(files: int) -> set[str]:
    return {f"Total files will be removed: {len(uploads.list_orphans(files))}", "Dry run. Exit."}


def _make_paths(numbers: Iterable[int]) -> set[str]:
    return set(map(uploads.make_path, numbers))


def _read_lines(output: str) -> set[str]:
    return set(output.splitlines())


def _describe(findings: set[str]) -> str:
    return f"{len(findings):,} findings, such as {min(findings)!r}" if findings else "none"
