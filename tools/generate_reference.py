"""Write what is generated from the settings and the help texts. With --check, only name the stale files."""

import re
import sys
import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, get_type_hints

import typer
from typer.core import TyperGroup, TyperOption

from garbagetruck.cli.app import app
from garbagetruck.cli.arguments.flags import COMMON, Invocation
from garbagetruck.cluster.config.reference import render_reference

ROOT = Path(__file__).parent.parent
HELP_WIDTH = 78
"""What typer takes of a terminal with 80 columns or more."""
PAGE_WIDTH = 120
REPEATED_FLAGS_MIN = 3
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
        "index": _index(commands),
        "shared flags": "\n".join(map(_line, _shared_flags(commands))),
        "commands": "\n\n".join(_sections(commands, page)),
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


def _index(commands: Iterable[str]) -> str:
    groups: dict[str, list[str]] = {}
    for name in commands:
        group, _, word = name.rpartition(" ")
        groups.setdefault(group, []).append(_link(name, word))
    rows = (f"| {group and f'`{group}`'} | {' · '.join(links)} |" for group, links in groups.items())
    return "\n".join(["| group | commands |", "|---|---|", *rows])


def _is_shared(parameter: Any) -> bool:
    return bool(SHARED.get(parameter.name) == parameter.help)


def _shared_flags(commands: Mapping[str, Any]) -> list[Any]:
    found = [each for command in commands.values() for each in command.params if _is_shared(each)]
    return [next(each for each in found if each.name == name) for name in SHARED]


def _sections(commands: Mapping[str, Any], page: str) -> Iterator[str]:
    """A command that repeats several flags of an earlier one refers to that."""
    described: dict[str, str] = {}
    for name, command in commands.items():
        flags = [each for each in command.params if isinstance(each, TyperOption) and not _is_shared(each)]
        by_source: dict[str, list[Any]] = {}
        for each in flags:
            by_source.setdefault(described.get(_line(each), ""), []).append(each)
        repeated = {source: same for source, same in by_source.items() if source and len(same) >= REPEATED_FLAGS_MIN}
        lines = [line for line in map(_line, flags) if described.get(line) not in repeated]
        described |= dict.fromkeys(lines, name)
        lines += [_wrapped(f"- As for {_link(at, f'`{at}`')}: {_names(same)}.", "  ") for at, same in repeated.items()]
        if shared := [each for each in command.params if _is_shared(each) and each.name not in COMMON]:
            lines.append(f"- Shared: {_names(shared)}.")
        more = f" {_link(f'more on {name}', 'More')}." if f"\n### More on `{name}`\n" in page else ""
        yield "\n\n".join(filter(None, [f"### {name}", _description(name, command, more), "\n".join(lines)]))


def _description(name: str, command: Any, more: str) -> str:
    arguments = [_argument(each) for each in command.params if not isinstance(each, TyperOption)]
    required = [_flag(each) for each in command.params if isinstance(each, TyperOption) and each.required]
    usage = " ".join([name, *arguments[:1], *required, *arguments[1:]])
    text = f"`{usage}`: {_markdown(command.help)}{more}".replace("\n\n", " ", 1)
    return "\n\n".join(map(_wrapped, text.split("\n\n")))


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


def _names(flags: Iterable[Any]) -> str:
    return ", ".join(f"`{each.opts[0]}`" for each in flags)


def _link(heading: str, text: str) -> str:
    return f"[{text}](#{heading.replace(' ', '-')})"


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
