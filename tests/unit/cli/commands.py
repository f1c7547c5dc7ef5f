"""Every command of the command line, by its full name."""

from collections.abc import Iterator

import typer.main

from garbagetruck.cli.app import app


def commands() -> dict[str, typer.core.TyperCommand]:
    def walk(group: typer.core.TyperGroup, path: str) -> Iterator[tuple[str, typer.core.TyperCommand]]:
        for name, each in group.commands.items():
            if isinstance(each, typer.core.TyperGroup):
                yield from walk(each, f"{path}{name} ")
            else:
                assert isinstance(each, typer.core.TyperCommand)
                yield f"{path}{name}", each

    root = typer.main.get_command(app)
    assert isinstance(root, typer.core.TyperGroup)
    return dict(walk(root, ""))


COMMANDS = commands()
