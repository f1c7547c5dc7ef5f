"""Assembles the `garbagetruck` command.

Each command is imported only when it is used, and so are the client and the node: imports are most of the cost of a
short command. The root's help imports none, because it is generated ahead into `root_help`.
"""

import functools
import gc
import os
import re
from collections import UserDict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from enum import Enum
from importlib import import_module
from itertools import pairwise
from typing import Annotated, Any

import typer
from typer.core import TyperGroup, TyperOption
from typer.models import CommandInfo
from typing_extensions import override

from garbagetruck import __version__
from garbagetruck.base.platforms import IS_LINUX, NEEDS_LINUX
from garbagetruck.base.printing import printable
from garbagetruck.base.tickets import with_tickets_hidden
from garbagetruck.cli.arguments.conversion import spare_pydantic
from garbagetruck.cli.arguments.flags import COMMON, ENV_PREFIX, examples_text
from garbagetruck.cli.exits import Exit, UsageError
from garbagetruck.cli.output.render import fail, note, say
from garbagetruck.cli.root_help import ROOT_HELP

COMMAND_GROUPS = {
    "Everyday commands": {
        "up": "serve:up_app",
        "run": "run:app",
        "status": "status:app",
        "resource": "resource:app",
        "lease": "lease:app",
        "cleanup": "cleanup:app",
        "trash": "trash:app",
        "scan": "scan:app",
        "worker": "worker:app",
        "watch": "status:watch_app",
        "docs": "docs:app",
        "version": "",  # declared below
    },
    "Commands for operators": {
        "init": "init:app",
        "serve": "serve:app",
        "config": "config:app",
        "tls": "config:tls_app",
        "access": "access:app",
        "namespace": "namespace:app",
        "handler": "handler:app",
        "session": "lease:session_app",
        "member": "member:app",
        "leader": "member:leader_app",
        "snapshot": "snapshot:app",
    },
    "Commands that test GarbageTruck itself": {"bench": "bench:app", "chaos": "chaos:app"},
}
"""The sections of the help, and the `Typer` that declares each command or group."""
COMMANDS = {name: source for group in COMMAND_GROUPS.values() for name, source in group.items()}
FOR_LINUX = {"up", "serve", "run", "trash", "bench", "chaos"}
PLAIN: dict[str, Any] = {
    "pretty_exceptions_enable": False,
    # Plain text: help and errors are piped, searched and read over slow lines.
    "rich_markup_mode": None,
}
SHARED_FLAGS = {"-n", "-o", *(f"--{each}".replace("_", "-") for each in COMMON)}
"""These take a value, and may stand before the command."""
SHARED_SWITCHES = {"-A", "--all-namespaces", "-y", "--yes"}
YOUNG_OBJECTS_MAX = 50_000
"""Between two collections. With the default of 700, they would visit the large tables of a scan again and again."""
SYNONYMS = {
    "acquire grant create add put register": ("lease acquire", "namespace set", "member add", "resource import"),
    "release revoke": ("lease release", "session close"),
    "renew keep-alive keepalive extend": ("lease renew", "lease exec"),
    "get describe explain show inspect timetolive": (
        "resource explain",
        "lease get",
        "session get",
        "cleanup get",
        "namespace get",
        "member list",
    ),
    "delete del remove rm": (
        "lease release",
        "cleanup now",
        "resource forget",
        "session close",
        "namespace delete",
        "member remove",
    ),
    "list ls": ("lease list", "resource list", "cleanup list", "session list", "namespace list", "member list"),
    "exec run": ("lease exec", "cleanup now"),
    "undo undelete recover": ("trash restore", "trash list"),
    "whoami login auth": ("access who", "access token"),
}
"""The verbs of other tools, and the commands that they may mean. They are only hints: a guess could delete."""
NO_LOCK = "A lease is not a lock: any number of holders can lease one resource at the same time."


class LazyCommands(UserDict[str, Any]):
    """A group's commands, each of which is built at its first use."""

    def __init__(self, names: Iterable[str], build: Callable[[str], Any]) -> None:
        super().__init__(dict.fromkeys(names))
        self._build = build

    @override
    def __getitem__(self, name: str) -> Any:
        return self.data[name] or self._build(name)


@functools.cache
def _load(name: str) -> Any:
    module, _, attribute = COMMANDS[name].partition(":")
    source = getattr(import_module(f"garbagetruck.cli.commands.{module}"), attribute)
    parts = [source, *(each.typer_instance for each in source.registered_groups)]
    declared = {each.name: each for part in parts for each in part.registered_commands}
    commands = LazyCommands(declared, functools.cache(lambda each: _built(declared[each])))
    if source.info.name != name:
        return commands[name]
    group = TyperGroup(name=name, help=source.info.help, no_args_is_help=True, rich_markup_mode=None)
    group.commands, group.short_help = commands, summary_of(source.info.help)
    return group


def _built(declared: CommandInfo) -> Any:
    alone = typer.Typer(add_completion=False, **PLAIN)
    alone.registered_commands.append(declared)
    command = typer.main.get_command(alone)
    command.callback = command.callback and _in_typers_terms()(command.callback)
    command.short_help = summary_of(command.help or "")  # typer would cut it to one line
    for parameter in command.params:
        if isinstance(parameter, TyperOption):
            parameter.show_envvar = False  # the root's help gives the rule once
            if not (parameter.metavar or parameter.is_flag or isinstance(parameter.default, Enum)):
                parameter.metavar = max(parameter.opts, key=len).rpartition("-")[2].upper()  # in place of `<str>`
        else:
            _describe_argument(parameter)
    return command


def _describe_argument(argument: Any) -> None:
    """Write `[PATH...]`, as the manual does. Newer versions of typer write `[[PATH]...]... <list[str]>`."""
    name = argument.metavar.strip("[].") + ("..." if argument.nargs == -1 else "")
    argument.get_usage_pieces = lambda _: [name if argument.required else f"[{name}]"]
    argument.get_help_record = lambda _: (name, argument.help or "")  # a newer click erases it in typer 0.20


@contextmanager
def _in_typers_terms() -> Iterator[None]:
    """Wraps each command, because only there does typer know whose usage to print."""
    try:
        yield
    except UsageError as error:
        raise typer.BadParameter(str(error), param_hint=error.flag) from error
    except KeyboardInterrupt as interrupt:
        raise typer.Exit(Exit.INTERRUPTED) from interrupt


def summary_of(help_text: str) -> str:
    """Return the first sentence."""
    return re.split(r"(?<=\.) ", " ".join(help_text.split()), maxsplit=1)[0]


@contextmanager
def _printable_errors() -> Iterator[None]:
    """Typer prints usage errors itself, with the arguments in them. It raises a group's help as one, too."""
    try:
        yield
    except Exception as error:
        if hasattr(error, "show") and hasattr(error, "message") and type(error).__name__ != "NoArgsIsHelpError":
            error.message = printable(with_tickets_hidden(error.message))
        raise


def _flag_with_several_values(command: Any, words: list[str]) -> str:
    """Return a repeatable flag that is followed by two values, as in `--root /a /b`, or "" if there is none."""
    repeatable = {flag for each in command.params if each.multiple for flag in each.opts}
    for flag, second_value in zip(words, words[2:], strict=False):
        if flag in repeatable and not second_value.startswith("-"):
            return flag
    return ""


class Root(TyperGroup):
    def __init__(self, **attributes: Any) -> None:
        super().__init__(**attributes)
        own = self.commands
        self.commands = LazyCommands(COMMANDS, _load)
        self.commands.update(own)

    @override
    def get_help(self, ctx: Any) -> str:
        return ROOT_HELP.rstrip()

    @override
    def format_commands(self, ctx: Any, formatter: Any) -> None:
        width = max(map(len, COMMANDS))
        for title, names in COMMAND_GROUPS.items():
            with formatter.section(title):
                formatter.write_dl([(name.ljust(width), self.commands[name].get_short_help_str()) for name in names])

    @override
    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Move shared flags behind the command, which declares them."""
        if args[:1] == ["help"]:
            args = [*args[1:], "--help"]
        path, flags, rest = self._split(args)
        if path == ["leader"] and not rest:
            path.append("get")
        if isinstance(self._find(path), TyperGroup) and "--" not in rest:
            flags = []  # nothing will run: report the missing command, not its flags
        for depth in range(len(path) + 1):
            for parameter in self._find(path[:depth]).get_params(ctx):
                spare_pydantic(parameter)
        ctx.meta["typed"] = path, rest
        with _printable_errors():
            return super().parse_args(ctx, [*path, *flags, *rest])

    @override
    def invoke(self, ctx: Any) -> Any:
        """Add a hint to the usage errors that newcomers meet."""
        path, rest = ctx.meta["typed"]
        if not IS_LINUX and FOR_LINUX.intersection(path[:1]) and not {"-h", "--help"}.intersection(rest):
            fail(NEEDS_LINUX)
        try:
            with _printable_errors():
                return super().invoke(ctx)
        except Exception as error:  # the class of usage errors differs between versions of typer
            if hasattr(error, "show") and (hint := self._hint(error, path, rest)):
                error.show()
                note(*hint.splitlines())
                raise typer.Exit(Exit.USAGE) from error
            raise

    def _find(self, path: list[str]) -> Any:
        found: Any = self
        for name in path:
            found = found.commands[name]
        return found

    def _split(self, args: list[str]) -> tuple[list[str], list[str], list[str]]:
        """Return the words that name the command, the shared flags among them, and the rest."""
        path: list[str] = []
        flags: list[str] = []
        rest = list(args)
        while rest and isinstance(group := self._find(path), TyperGroup):
            word = rest[0]
            if word in group.commands:
                path.append(rest.pop(0))
            elif word in SHARED_SWITCHES or SHARED_FLAGS & {word.partition("=")[0], word[:2]}:
                count = 2 if word in SHARED_FLAGS else 1
                flags += rest[:count]
                del rest[:count]
            else:
                break
        return path, flags, rest

    def _hint(self, error: Exception, path: list[str], rest: list[str]) -> str:
        command = self._find(path)
        if isinstance(command, TyperGroup):
            return self._suggest(path, rest[0]) if rest else ""
        unknown = getattr(error, "option_name", "")
        if unknown in {"--exclusive", "--lock"}:
            return NO_LOCK
        parameter = getattr(error, "param", None)
        if isinstance(parameter, TyperOption) and not set(parameter.opts).intersection(rest):
            variable = parameter.envvar or "_".join([ENV_PREFIX, *path, str(parameter.name)]).upper().replace("-", "_")
            if os.environ.get(str(variable)):
                return f"Check the variable {variable}."
        if "unexpected extra argument" in str(error) and (flag := _flag_with_several_values(command, rest)):
            return f"Repeat {flag} for each value."
        if "--" in rest or all(isinstance(each, TyperOption) for each in command.params):
            return ""
        dashed = any(re.match(r"-[^-].", word) and before[:2] != "--" for before, word in pairwise(["", *rest]))
        if dashed or not getattr(error, "possibilities", True):
            return f"Write an argument that begins with a dash after `--`: garbagetruck {' '.join(path)} FLAGS -- -name"
        return ""

    def _suggest(self, path: list[str], verb: str) -> str:
        if verb in {"lock", "unlock"}:
            return NO_LOCK
        meant = [each for verbs, commands in SYNONYMS.items() if verb in verbs.split() for each in commands]
        meant.sort(key=lambda each: each.split()[:1] != path)
        lines = [f"  garbagetruck {each:<17} {self._find(each.split()).short_help}" for each in meant[:3]]
        return "\n".join(["You may be looking for:", *lines]) if lines else ""


app = typer.Typer(
    cls=Root,
    name="garbagetruck",
    help="GarbageTruck deletes files, rows and other resources when their last lease is gone.\n\n" + NO_LOCK,
    epilog=examples_text(
        "garbagetruck up",
        "garbagetruck run -- python train.py",
        "garbagetruck resource explain uploads/42",
        "garbagetruck docs tutorial",
    )
    + "\n\n"
    "Every flag has a variable: GARBAGETRUCK_ENDPOINTS for a shared flag such as --endpoints, "
    "GARBAGETRUCK_LEASE_ACQUIRE_TTL for --ttl of `lease acquire`.",
    no_args_is_help=True,
    context_settings={"auto_envvar_prefix": ENV_PREFIX, "help_option_names": ["-h", "--help"]},
    **PLAIN,
)


@app.command("version", epilog=examples_text("garbagetruck version"))
def version() -> None:
    """Print the version."""
    say(__version__)


def _version_flag(given: bool) -> None:
    if given:
        version()
        raise typer.Exit


@app.callback()
def root(
    _: Annotated[
        bool,
        typer.Option(
            "--version",
            "-V",
            callback=_version_flag,
            is_eager=True,
            allow_from_autoenv=False,
            help="Print the version.",
        ),
    ] = False,
) -> None:
    """Runs when the command has been imported, and turns on the garbage collector that `main` turned off."""
    if not gc.isenabled():
        gc.freeze()  # modules live to the end, so no collection needs to visit them, not even the one at exit
        gc.set_threshold(YOUNG_OBJECTS_MAX)
        gc.enable()
