"""Write what is generated from the settings and the help texts. With --check, only name the stale files."""

import sys
from collections.abc import Callable
from pathlib import Path

import typer
from typer.core import TyperGroup, TyperOption

from garbagetruck.cli.app import app
from garbagetruck.cluster.node.config.reference import render_reference

ROOT = Path(__file__).parent.parent
HELP_WIDTH = 78
"""What typer takes of a terminal with 80 columns or more."""


def root_help() -> str:
    root = typer.main.get_command(app)
    assert isinstance(root, TyperGroup)
    for parameter in root.params:
        if isinstance(parameter, TyperOption):
            parameter.show_envvar = False
    context = typer.Context(root, info_name=root.name, terminal_width=HELP_WIDTH, **root.context_settings)
    return (
        '"""The output of `garbagetruck --help`. Made by tools/generate_reference.py; a test keeps it fresh."""\n\n'
        f'ROOT_HELP = """\\\n{TyperGroup.get_help(root, context)}\n"""\n'
    )


GENERATED: dict[str, Callable[[], str]] = {
    "docs/configuration.md": render_reference,
    "cli/root_help.py": root_help,
}


def main(arguments: list[str]) -> int:
    """0 when written or fresh, 1 when stale."""
    texts = {name: render() for name, render in GENERATED.items()}
    stale = [name for name, text in texts.items() if (ROOT / name).read_text(encoding="utf-8") != text]
    if arguments == ["--check"]:
        for name in stale:
            print(f"{name} is stale; run: python tools/generate_reference.py")
        return 1 if stale else 0
    for name in stale:
        (ROOT / name).write_text(texts[name], encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
