"""Fills a root's trash through the real handler, and looks at it."""

import itertools
import json
from pathlib import Path

from typer.testing import CliRunner

from garbagetruck.cli.app import app
from garbagetruck.cluster.handlers.file.entries import open_root_trash
from tests.integration.cleanup.calls import clean, file_handler

_NUMBERS = itertools.count(1_000)


def write(root: Path, path: str, content: str = "content") -> Path:
    (root / path).parent.mkdir(parents=True, exist_ok=True)
    (root / path).write_text(content)
    return root / path


async def throw_away(root: Path, *paths: str, **options: object) -> None:
    """Clean each path as a new generation. One that does not exist is first written, with its path as content."""
    async with file_handler(root, **{"trash": "7d", "directories": True, **options}) as handler:
        for path, number in zip(paths, _NUMBERS, strict=False):
            if not (root / path).exists():
                write(root, path, path)
            result = await clean(handler, path, token=number, generation=number)
            assert result.trash_until_s is not None, result


def in_trash(root: Path) -> list[str]:
    with open_root_trash(str(root)) as trash:
        return sorted(each.path for each in trash.entries())


def traces(root: Path) -> list[Path]:
    """All things and notes."""
    return sorted(each for each in root.glob(".garbagetruck-trash/*/*") if each.name != "lock")


def trash_command(root: Path, *words: str, exits: int = 0) -> tuple[dict, str]:
    """Return the JSON, and what was printed for people."""
    ran = CliRunner().invoke(app, ["trash", *words, "--root", str(root), "-o", "json"], catch_exceptions=False)
    assert ran.exit_code == exits, ran.output
    return json.loads(ran.stdout or "{}"), " ".join(ran.stderr.split())
