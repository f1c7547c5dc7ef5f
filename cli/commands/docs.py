"""`garbagetruck docs`: the manual, deployment files and examples that are installed with the program."""

from difflib import get_close_matches
from pathlib import Path
from typing import Annotated

import typer

from garbagetruck.cli.arguments.flags import Output, examples_text
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output.render import Column, fail, note, print_rows, say

app = typer.Typer()

PACKAGE = Path(__file__).resolve().parents[2]
SHARE = PACKAGE / "share" if (PACKAGE / "share").is_dir() else PACKAGE
"""The folder that holds docs/, deploy/ and examples/: a part of the installed package, or the checkout."""
MANUAL = SHARE / "docs"
PARTS = ("learn", "guides", "operations", "reference")
BESIDE_THE_CODE = {
    "demo": SHARE / "examples/upload_workflow/README.md",
    "internals": PACKAGE / "cluster/README.md",
    "consensus": PACKAGE / "cluster/raft/README.md",
    "bench": PACKAGE / "cli/bench/README.md",
    "chaos": PACKAGE / "chaos/README.md",
}


@app.command(
    "docs",
    epilog=examples_text("garbagetruck docs", "garbagetruck docs tutorial", "garbagetruck docs deploy --path"),
)
def docs(
    page: Annotated[str, typer.Argument(metavar="PAGE", help="A page, or a file of deploy/ or examples/.")] = "",
    path: Annotated[bool, typer.Option("--path", help="Print its path instead of its content.")] = False,
) -> None:
    """Print a page of the manual, or list the pages."""
    name = page.partition("#")[0]
    pages = {
        each.relative_to(MANUAL / part).with_suffix("").as_posix(): (each, part)
        for part in PARTS
        for each in sorted((MANUAL / part).rglob("*.md"))
    }
    if not pages:
        fail("the manual is not installed", Exit.NOT_FOUND)
    pages |= {each: (file, "code") for each, file in BESIDE_THE_CODE.items()}
    short = name.removeprefix("docs/").removesuffix(".md")
    found = pages[short][0] if short in pages else next(filter(Path.exists, _places(name)), None)
    if found is None:
        near = [each for each in pages if each.endswith(f"/{name}")] or get_close_matches(name, pages, n=1)
        remedy = f"did you mean {near[0]}?" if near else "garbagetruck docs lists them"
        fail(f"there is no page {page!r}; {remedy}", Exit.NOT_FOUND)
    if path:
        say(str(found))
    elif not name:
        rows = [{"page": each, "title": _title(file), "part": part} for each, (file, part) in pages.items()]
        print_rows(Output.TABLE, rows, (Column("PAGE"), Column("TITLE"), Column("PART")), "page")
        note("Begin with `garbagetruck docs tutorial`. `docs deploy` and `docs examples` list files to start from.")
    elif found.is_dir():
        say("\n".join(sorted(f"{name.rstrip('/')}/{each.name}" for each in found.glob("[!_.]*"))))
    else:
        typer.echo(found.read_bytes(), nl=False)


def _places(name: str) -> list[Path]:
    """Where a file or folder may be, if its name is no page's."""
    first = name.split("/", maxsplit=1)[0]
    if name.rstrip("/") == "client/node":
        return [PACKAGE / name]
    if first in {"", "deploy", "examples", "README.md"}:
        return [SHARE / name]
    rest = name.removeprefix("docs").lstrip("/") if first == "docs" else name
    return [MANUAL / part / f"{rest}{suffix}" for suffix in ("", ".md") for part in ("", *PARTS)]


def _title(page: Path) -> str:
    return next((line[2:] for line in page.read_text(encoding="utf-8").splitlines() if line.startswith("# ")), "")
