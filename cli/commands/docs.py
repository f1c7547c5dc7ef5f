"""`garbagetruck docs`: the manual, deployment files and examples that are installed with the program."""

from difflib import get_close_matches
from pathlib import Path
from typing import Annotated

import typer

from garbagetruck.cli.arguments.flags import Output, examples_text
from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output.render import Column, fail, note, print_rows, say

app = typer.Typer()

NODE_CLIENT = "client/node"
"""It is a part of the package itself, and not of its folder `share`."""


def _root() -> Path:
    """The folder that holds docs/, deploy/ and examples/: a part of the installed package, or the checkout."""
    above = Path(__file__).resolve().parents[2]
    return above / "share" if (above / "share").is_dir() else above


@app.command(
    "docs",
    epilog=examples_text(["garbagetruck docs", "garbagetruck docs cli | less", "garbagetruck docs deploy --path"]),
)
def docs(
    page: Annotated[str, typer.Argument(metavar="PAGE", help="A page, or a file of deploy/ or examples/.")] = "",
    path: Annotated[bool, typer.Option("--path", help="Print its path instead of its content.")] = False,
) -> None:
    """Print a page of the manual, or list the pages."""
    root, name = _root(), page.partition("#")[0]
    files = [*(root / "docs").glob("*.md"), *(root / "docs").glob("*/*.md")]
    pages = {str(each.relative_to(root / "docs").with_suffix("")): each for each in files}
    places = [root / name] if name.split("/")[0] in {"", "docs", "deploy", "examples", "README.md"} else []
    if name.rstrip("/") == NODE_CLIENT:
        places = [Path(__file__).resolve().parents[2] / name]
    found = pages.get(name.removesuffix(".md")) or next(filter(Path.exists, places), None)
    if found is None or not pages:
        near = [each for each in pages if each.endswith(f"/{name}")] or get_close_matches(name, pages, n=1)
        remedy = f"did you mean {near[0]}?" if near else "garbagetruck docs lists them"
        fail(f"there is no page {page!r}; {remedy}" if pages else "the manual is not installed", Exit.NOT_FOUND)
    if path:
        say(str(found))
    elif not name:
        listed = sorted(each for each in pages if not each.startswith("decisions/"))
        rows = [{"page": each, "title": _title(pages[each])} for each in listed]
        print_rows(Output.TABLE, rows, (Column("PAGE"), Column("TITLE")), "page")
        note("`garbagetruck docs PAGE` prints one. `docs deploy` and `docs examples` list files to start from.")
    elif found.is_dir():
        say("\n".join(sorted(f"{name.rstrip('/')}/{each.name}" for each in found.glob("[!_.]*"))))
    else:
        typer.echo(found.read_bytes(), nl=False)


def _title(page: Path) -> str:
    return next((line[2:] for line in page.read_text(encoding="utf-8").splitlines() if line.startswith("# ")), "")
