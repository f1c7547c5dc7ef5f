"""Builds the top-level `garbagetruck` command from its subcommands.

Imports take most of a short command's run time, so each subcommand, the client and the node are imported only when
needed. The top-level help imports none of them, because its text is generated in advance and stored in `root_help`.
"""

import functools
import gc
import os
import re
import reprlib
from collections import UserDict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from enum import Enum
from importlib import import_module
from itertools import pairwise
from typing import Annotated, Any, override

import typer
from typer.core import TyperGroup, TyperOption
from typer.models import CommandInfo

from garbagetruck import __version__
from garbagetruck.base.platforms import IS_LINUX, NEEDS_LINUX
from garbagetruck.base.printing import HIDDEN, printable, without_passwords
from garbagetruck.base.tickets import with_tickets_hidden
from garbagetruck.cli.arguments.conversion import bypass_pydantic
from garbagetruck.cli.arguments.flags import COMMON, ENV_PREFIX, format_examples
from garbagetruck.cli.arguments.variables import check_variable_of
from garbagetruck.cli.exits import Exit, UsageError
from garbagetruck.cli.output.render import fail, print_data, print_note
from garbagetruck.cli.root_help import ROOT_HELP

_FROM_FIRST_VALUE = re.compile(r"\A((?!s3:)[\w+]+:[^=]*=).*", re.DOTALL)
"""Matches an address with parameters. Any of them may be a password, however it is spelled."""

COMMAND_GROUPS = {
    "Everyday commands": {
        "up": "serve:up_app",
        "run": "run:app",
        "status": "status:app",
        "resource": "resource:app",
        "lease": "lease:app",
        "cleanup": "cleanup:app",
        "erase": "erase:app",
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
"""The commands in each section of the top-level help. Each value locates a `Typer` app as `module:attribute`."""
COMMANDS = {name: source for group in COMMAND_GROUPS.values() for name, source in group.items()}
LINUX_ONLY_COMMANDS = {"up", "serve", "run", "trash", "bench", "chaos"}
PLAIN_TEXT_OPTIONS: dict[str, Any] = {
    "pretty_exceptions_enable": False,
    # Plain text: help and errors are piped, searched and read over slow lines.
    "rich_markup_mode": None,
}
SHARED_FLAGS = {"-n", "-o", *(f"--{each}".replace("_", "-") for each in COMMON)}
"""The flags that most commands share and that take a value. Users may also write them before the command's name."""
SHARED_SWITCHES = {"-A", "--all-namespaces", "-y", "--yes"}
"""The flags that several commands share and that take no value, such as `--yes`."""
YOUNG_OBJECTS_MAX = 50_000
"""The garbage collector's threshold: the number of new objects that triggers a collection.

With Python's default of 700, the collector would traverse the large tables of `scan` far too often.
"""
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
        "erase",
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
"""Maps verbs that users know from other tools to the commands that they probably want.

These commands are only suggested and never run, because a wrong guess could delete data.
"""
NOT_A_LOCK_HINT = "A lease is not a lock: any number of holders can lease one resource at the same time."


class LazyCommands(UserDict[str, Any]):
    """A mapping from names to commands, which builds each command only when it is looked up."""

    def __init__(self, names: Iterable[str], build: Callable[[str], Any]) -> None:
        super().__init__(dict.fromkeys(names))
        self._build = build

    @override
    def __getitem__(self, name: str) -> Any:
        return self.data[name] or self._build(name)


@functools.cache
def _load_command(name: str) -> Any:
    """Import and return the top-level command, or group of commands, with this name."""
    module, _, attribute = COMMANDS[name].partition(":")
    source = getattr(import_module(f"garbagetruck.cli.commands.{module}"), attribute)
    parts = [source, *(each.typer_instance for each in source.registered_groups)]
    declared = {each.name: each for part in parts for each in part.registered_commands}
    commands = LazyCommands(declared, functools.cache(lambda each: _build_command(declared[each])))
    if source.info.name != name:
        return commands[name]
    group = TyperGroup(name=name, help=source.info.help, no_args_is_help=True, rich_markup_mode=None)
    group.commands = commands
    group.short_help = first_sentence(source.info.help)
    return group


def _build_command(declared: CommandInfo) -> Any:
    """Build the runnable command for a typer declaration, and tidy up its help text."""
    single_command_app = typer.Typer(add_completion=False, **PLAIN_TEXT_OPTIONS)
    single_command_app.registered_commands.append(declared)
    command = typer.main.get_command(single_command_app)
    if command.callback:
        command.callback = _convert_to_typer_errors()(command.callback)
    command.short_help = first_sentence(command.help or "")  # typer would truncate the summary to one line
    for parameter in command.params:
        if isinstance(parameter, TyperOption):
            check_variable_of(parameter)
            parameter.show_envvar = False  # the top-level help explains how the variables are named
            if not (parameter.metavar or parameter.is_flag or isinstance(parameter.default, Enum)):
                # Show the flag's last word as the placeholder for its value, instead of typer's `<str>`.
                longest_flag = max(parameter.opts, key=len)
                parameter.metavar = longest_flag.rpartition("-")[2].upper()
        else:
            _customize_argument_help(parameter)
    return command


def _customize_argument_help(argument: Any) -> None:
    """Make the help show a positional argument in the manual's style, such as `[PATH...]`.

    typer would show `[[PATH]...]... <list[str]>`.
    """
    name = argument.metavar.strip("[].") + ("..." if argument.nargs == -1 else "")
    argument.get_usage_pieces = lambda _: [name if argument.required else f"[{name}]"]
    argument.get_help_record = lambda _: (name, argument.help or "")


@contextmanager
def _convert_to_typer_errors() -> Iterator[None]:
    """Convert `UsageError` and `KeyboardInterrupt` into typer's exceptions.

    This wraps each command separately, so that typer prints the usage of the command that failed.
    """
    try:
        yield
    except UsageError as error:
        raise typer.BadParameter(str(error), param_hint=error.flag) from error
    except KeyboardInterrupt as interrupt:
        raise typer.Exit(Exit.INTERRUPTED) from interrupt


def first_sentence(help_text: str) -> str:
    """Return the first sentence of a help text."""
    return re.split(r"(?<=\.) ", " ".join(help_text.split()), maxsplit=1)[0]


@contextmanager
def _sanitize_usage_errors(words: Iterable[str]) -> Iterator[None]:
    """Escape control characters, and hide tickets and passwords in usage errors, before typer prints them.

    Usage errors quote the user's arguments. typer also raises a group's help text as an error, which is left unchanged.
    """
    try:
        yield
    except Exception as error:
        if hasattr(error, "show") and hasattr(error, "message") and type(error).__name__ != "NoArgsIsHelpError":
            error.message = printable(with_tickets_hidden(_hide_passwords(error.message, words)))
        raise


def _hide_passwords(message: str, words: Iterable[str]) -> str:
    """Hide the passwords of typed addresses, also of one that the message has abbreviated beyond recognition."""
    for word in words:
        value = word.partition("=")[2] if word.startswith("--") else word
        shown = _FROM_FIRST_VALUE.sub(rf"\1{HIDDEN}", without_passwords(value))
        if shown != value:
            message = message.replace(value, shown).replace(repr(value), repr(shown))
            message = message.replace(reprlib.repr(value), HIDDEN)
    return without_passwords(message)


def _find_flag_with_several_values(command: Any, words: list[str]) -> str:
    """Return a repeatable flag that is followed by two values, as in `--root /a /b`, or "" if there is none."""
    repeatable = {flag for each in command.params if each.multiple for flag in each.opts}
    for flag, second_value in zip(words, words[2:], strict=False):
        if flag in repeatable and not second_value.startswith("-"):
            return flag
    return ""


class Root(TyperGroup):
    """The top-level command group. It loads subcommands lazily, and adds hints to usage errors."""

    def __init__(self, **attributes: Any) -> None:
        super().__init__(**attributes)
        own = self.commands
        self.commands = LazyCommands(COMMANDS, _load_command)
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
        """Parse the arguments, after moving shared flags such as `-n` behind the subcommand's name.

        Users may write these flags first, but only the subcommand declares them.
        """
        if args[:1] == ["help"]:
            args = [*args[1:], "--help"]
        path, flags, rest = self._split_arguments(args)
        if path == ["leader"] and not rest:
            path.append("get")
        if isinstance(self._find_command(path), TyperGroup) and "--" not in rest:
            flags = []  # no subcommand is named, so typer should report that instead of unknown flags
        for depth in range(len(path) + 1):
            for parameter in self._find_command(path[:depth]).get_params(ctx):
                bypass_pydantic(parameter)
        ctx.meta["typed"] = path, rest
        with _sanitize_usage_errors(args):
            return super().parse_args(ctx, [*path, *flags, *rest])

    @override
    def invoke(self, ctx: Any) -> Any:
        """Run the subcommand, and add a hint to common usage errors."""
        path, rest = ctx.meta["typed"]
        if not IS_LINUX and LINUX_ONLY_COMMANDS.intersection(path[:1]) and not {"-h", "--help"}.intersection(rest):
            fail(NEEDS_LINUX)
        try:
            with _sanitize_usage_errors(rest):
                return super().invoke(ctx)
        except Exception as error:  # typer does not export the class of usage errors
            if hasattr(error, "show") and (hint := self._usage_error_hint(error, path, rest)):
                error.show()
                print_note(*hint.splitlines())
                raise typer.Exit(Exit.USAGE) from error
            raise

    def _find_command(self, path: list[str]) -> Any:
        found: Any = self
        for name in path:
            found = found.commands[name]
        return found

    def _split_arguments(self, args: list[str]) -> tuple[list[str], list[str], list[str]]:
        """Split the arguments into three lists: the words of the subcommand's name, shared flags, and the rest.

        Only the shared flags (such as `-n`) that come before or between the words of the name go into the second list.
        """
        path: list[str] = []
        flags: list[str] = []
        rest = list(args)
        while rest and isinstance(group := self._find_command(path), TyperGroup):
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

    def _usage_error_hint(self, error: Exception, path: list[str], rest: list[str]) -> str:
        """Return a hint on how to fix a usage error, or "" if there is none."""
        command = self._find_command(path)
        if isinstance(command, TyperGroup):
            return self._suggest_commands(path, rest[0]) if rest else ""
        unknown = getattr(error, "option_name", "")
        if unknown in {"--exclusive", "--lock"}:
            return NOT_A_LOCK_HINT
        parameter = getattr(error, "param", None)
        if isinstance(parameter, TyperOption) and not set(parameter.opts).intersection(rest):
            variable = parameter.envvar or "_".join([ENV_PREFIX, *path, str(parameter.name)]).upper().replace("-", "_")
            if os.environ.get(str(variable)):
                return f"Check the variable {variable}."
        if "unexpected extra argument" in str(error) and (flag := _find_flag_with_several_values(command, rest)):
            return f"Repeat {flag} for each value."
        if "--" in rest or all(isinstance(each, TyperOption) for each in command.params):
            return ""
        has_dashed_argument = any(
            re.match(r"-[^-].", word) and before[:2] != "--" for before, word in pairwise(["", *rest])
        )
        if has_dashed_argument or not getattr(error, "possibilities", True):
            return f"Write an argument that begins with a dash after `--`: garbagetruck {' '.join(path)} FLAGS -- -name"
        return ""

    def _suggest_commands(self, path: list[str], verb: str) -> str:
        """Return a hint that lists up to three commands which may be meant by an unknown verb, or ""."""
        if verb in {"lock", "unlock"}:
            return NOT_A_LOCK_HINT
        suggestions = [each for verbs, commands in SYNONYMS.items() if verb in verbs.split() for each in commands]
        suggestions.sort(key=lambda each: each.split()[:1] != path)
        lines = [f"  garbagetruck {each:<17} {self._find_command(each.split()).short_help}" for each in suggestions[:3]]
        return "\n".join(["You may be looking for:", *lines]) if lines else ""


app = typer.Typer(
    cls=Root,
    name="garbagetruck",
    description="GarbageTruck deletes files, rows and other resources when their last lease is gone.\n\n"
    + NOT_A_LOCK_HINT,
    epilog=format_examples(
        "garbagetruck up",
        "garbagetruck run -- python train.py",
        "garbagetruck resource explain uploads/42",
        "garbagetruck docs tutorial",
    )
    + "\n\n"
    "Every flag has an environment variable: GARBAGETRUCK_ENDPOINTS for a shared flag such as --endpoints, "
    "GARBAGETRUCK_LEASE_ACQUIRE_TTL for --ttl of `lease acquire`.",
    no_args_is_help=True,
    context_settings={"auto_envvar_prefix": ENV_PREFIX, "help_option_names": ["-h", "--help"]},
    **PLAIN_TEXT_OPTIONS,
)


@app.command("version", epilog=format_examples("garbagetruck version"))
def version() -> None:
    """Print the version."""
    print_data(__version__)


def _handle_version_flag(given: bool) -> None:
    if given:
        version()
        raise typer.Exit


@app.callback()
def enable_garbage_collector(
    _: Annotated[
        bool,
        typer.Option(
            "--version",
            "-V",
            callback=_handle_version_flag,
            is_eager=True,
            allow_from_autoenv=False,
            description="Print the version.",
        ),
    ] = False,
) -> None:
    """Re-enable the garbage collector that `main` disabled. typer calls this after importing the subcommand."""
    if not gc.isenabled():
        gc.freeze()  # imported modules are never freed, so exclude them from all collections, including the final one
        gc.set_threshold(YOUNG_OBJECTS_MAX)
        gc.enable()
