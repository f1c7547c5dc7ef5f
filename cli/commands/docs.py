"""`garbagetruck docs`: prints the manual, deployment files and examples that are installed with the program."""

from difflib import get_close_matches
from pathlib import Path
from typing import Annotated

import typer

from garbagetruck.base.files import path_is_folder
from garbagetruck.cli.arguments.flags import Output, format_examples
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output.render import Column, fail, print_data, print_note, print_rows

app = typer.Typer()

PACKAGE = Path(__file__).resolve().parents[2]
SHARE = PACKAGE / "share" if path_is_folder(PACKAGE / "share") else PACKAGE
"""The folder that contains docs/, deploy/ and examples/. It is in the installed package, or is the source checkout."""
MANUAL = SHARE / "docs"
PARTS = ("manual", "guides", "operations", "reference")
README_PAGES = {
    "demo": SHARE / "examples/upload_workflow/README.md",
    "internals": PACKAGE / "cluster/README.md",
    "consensus": PACKAGE / "cluster/raft/README.md",
    "bench": PACKAGE / "cli/bench/README.md",
    "chaos": PACKAGE / "chaos/README.md",
}


@app.command(
    "docs",
    epilog=format_examples("garbagetruck docs", "garbagetruck docs tutorial", "garbagetruck docs deploy --path"),
)
def docs(
    page: Annotated[str, typer.Argument(metavar="PAGE", description="A page, or a file of deploy/ or examples/.")] = "",
    path: Annotated[bool, typer.Option("--path", description="Print the page's path instead of its content.")] = False,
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
    pages |= {each: (file, "code") for each, file in README_PAGES.items()}
    short = name.removesuffix(".md")
    found = pages[short][0] if short in pages else next(filter(Path.exists, _candidate_paths(name)), None)
    if found is None:
        similar = [each for each in pages if each.endswith(f"/{name}")] or get_close_matches(name, pages, n=1)
        remedy = f"did you mean {similar[0]}?" if similar else "`garbagetruck docs` lists all pages"
        fail(f"there is no page {page!r}; {remedy}", Exit.NOT_FOUND)
    if path:
        print_data(str(found))
    elif not name:
        rows = [{"page": each, "title": _read_page_title(file), "part": part} for each, (file, part) in pages.items()]
        print_rows(Output.TABLE, rows, (Column("PAGE"), Column("TITLE"), Column("PART")), "page")
        print_note(
            "Begin with `garbagetruck docs tutorial`. Only the part `manual` is for reading; the rest is reference.",
            "`docs deploy` and `docs examples` list files to start from.",
        )
    elif path_is_folder(found):
        print_data("\n".join(sorted(f"{name.rstrip('/')}/{each.name}" for each in found.glob("[!_.]*"))))
    else:
        typer.echo(found.read_bytes(), nl=False)


def _candidate_paths(name: str) -> list[Path]:
    """Return the paths at which to look for a file or folder whose name is not in the list of pages."""
    first = name.split("/", maxsplit=1)[0]
    if name.rstrip("/") == "client/node":
        return [PACKAGE / name]
    if first in {"", "deploy", "examples", "README.md", "CHANGELOG.md"}:
        return [SHARE / name]
    rest = name.removeprefix("docs").lstrip("/") if first == "docs" else name
    return [MANUAL / rest, MANUAL / f"{rest}.md"]


def _read_page_title(page: Path) -> str:
    return next((line[2:] for line in page.read_text(encoding="utf-8").splitlines() if line.startswith("# ")), "")
