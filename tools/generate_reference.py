"""Write what is generated from the settings and the help texts. With --check, only name the stale files."""

import re
import sys
import textwrap
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, get_type_hints

import typer
from typer.core import TyperGroup, TyperOption

from garbagetruck.cli.app import COMMAND_GROUPS, app, first_sentence
from garbagetruck.cli.arguments.flags import Invocation
from garbagetruck.cluster.config.reference import render_reference

ROOT = Path(__file__).parent.parent
HELP_WIDTH = 78
"""What typer takes of a terminal with 80 columns or more."""
PAGE_WIDTH = 120
SHARED = {
    name: hint.__metadata__[0].help
    for name, hint in get_type_hints(Invocation, include_extras=True).items()
    if hasattr(hint, "__metadata__")
}
"""The help of each flag that the page describes only once. A command may have a flag of its own under such a name."""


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


def cli_page() -> str:
    """docs/reference/cli.md, with each part between `<!-- generated: NAME -->` and `<!-- end -->` written anew."""
    page = (ROOT / "docs/reference/cli.md").read_text(encoding="utf-8")
    commands = dict(_commands(typer.main.get_command(app), ""))
    parts = {
        "commands": "\n\n".join(_groups(commands)),
        "shared flags": "\n".join(map(_line, _shared_flags(commands))),
    }
    return re.sub(
        r"(?s)(<!-- generated: ([a-z ]+) -->\n).*?(<!-- end -->)", lambda at: f"{at[1]}{parts[at[2]]}\n{at[3]}", page
    )


def _commands(command: Any, name: str) -> Iterator[tuple[str, Any]]:
    if isinstance(command, TyperGroup):
        for word, each in command.commands.items():
            yield from _commands(each, f"{name} {word}".lstrip())
    elif not command.hidden:
        yield name, command


def _is_shared(parameter: Any) -> bool:
    return bool(SHARED.get(parameter.name) == parameter.help)


def _shared_flags(commands: Mapping[str, Any]) -> list[Any]:
    found = [each for command in commands.values() for each in command.params if _is_shared(each)]
    return [next(each for each in found if each.name == name) for name in SHARED]


def _groups(commands: Mapping[str, Any]) -> Iterator[str]:
    for title, names in COMMAND_GROUPS.items():
        yield f"### {title}"
        yield "\n".join(_entry(name, command) for name, command in commands.items() if name.split()[0] in names)


def _entry(name: str, command: Any) -> str:
    """The usage, the summary, and the names of the other flags, which `--help` describes."""
    arguments = [_argument(each) for each in command.params if not isinstance(each, TyperOption)]
    flags = [each for each in command.params if isinstance(each, TyperOption) and not _is_shared(each)]
    usage = " ".join([name, *arguments[:1], *(_flag(each) for each in flags if each.required), *arguments[1:]])
    others = (f"`{'/'.join([each.opts[0], *each.secondary_opts])}`" for each in flags if not each.required)
    return _wrapped(f"- `{usage}`: {_markdown(first_sentence(command.help))} {' '.join(others)}", "  ")


def _argument(parameter: Any) -> str:
    word = parameter.metavar.strip("[].") + ("..." if parameter.nargs == -1 else "")
    word = f"-- {word}" if word == "COMMAND..." else word
    return word if parameter.required else f"[{word}]"


def _flag(parameter: Any) -> str:
    names = ", ".join([*parameter.opts, *parameter.secondary_opts])
    if parameter.is_flag:
        return names
    choices: Any = type(parameter.default)
    return f"{names} {parameter.metavar or '|'.join(choices)}"


def _line(flag: Any) -> str:
    default = f" Default: `{flag.default}`." if flag.default and flag.show_default and not flag.is_flag else ""
    return _wrapped(f"- `{_flag(flag)}`: {_markdown(flag.help)}{default}", "  ")


def _wrapped(text: str, indent: str = "") -> str:
    return textwrap.fill(" ".join(text.split()), PAGE_WIDTH, subsequent_indent=indent, break_on_hyphens=False)


def _markdown(text: str) -> str:
    """Set flags and variables as code."""
    return re.sub(
        r"`[^`]*`|(?<!\S)(--?[A-Za-z][\w-]*|\$?[A-Z]+_[A-Z_]+)", lambda at: f"`{at[1]}`" if at[1] else at[0], text
    )


GENERATED: dict[str, Callable[[], str]] = {
    "docs/reference/configuration.md": render_reference,
    "docs/reference/cli.md": cli_page,
    "cli/root_help.py": root_help,
    "deploy/helm/alerts.yml": lambda: (ROOT / "deploy/prometheus/alerts.yml").read_text(encoding="utf-8"),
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
