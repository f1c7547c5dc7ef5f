"""Declares and parses the flags that several commands share, and passes them to a command as an `Invocation`.

They are declared on each command, so that users can write them after its name. A flag overrides its variable, which
typer derives from the command and the flag (`GARBAGETRUCK_LEASE_LIST_LIMIT`). The common flags have one variable
for all commands (`GARBAGETRUCK_ENDPOINTS`).
"""

import dataclasses
import datetime as dt
import functools
import inspect
import os
import sys
from collections.abc import Callable, Sequence
from enum import StrEnum
from typing import Annotated, Any

import typer

from garbagetruck.base.durations import DurationError, parse_duration_ms
from garbagetruck.base.moments import Moment, MomentError, parse_moment
from garbagetruck.base.printing import printable
from garbagetruck.cli.arguments import lists
from garbagetruck.cli.exits import Exit

DEFAULT_ENDPOINTS = "127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103"
"""The first three nodes of `garbagetruck up`."""
DEFAULT_TIMEOUT = "5s"
DEFAULT_LIMIT = 100
ENV_PREFIX = "GARBAGETRUCK"
TOKEN_VARIABLE = f"{ENV_PREFIX}_TOKEN"
"""No flag carries the token itself, because every user of a machine can read a process's arguments."""


class Output(StrEnum):
    TABLE = "table"
    WIDE = "wide"
    JSON = "json"
    YAML = "yaml"
    NAME = "name"

    @property
    def is_structured(self) -> bool:
        return self in {Output.JSON, Output.YAML}


class Shape(StrEnum):
    """The output formats of `bench` and `chaos`."""

    TABLE = "table"
    JSON = "json"


def duration_ms(text: str) -> int:
    """Read a duration flag; typer shows the message as a usage error that names the flag."""
    try:
        return parse_duration_ms(text)
    except DurationError as error:
        raise typer.BadParameter(str(error)) from error


def positive_duration_ms(text: str) -> int:
    """As `duration_ms`, but refuse 0."""
    if (value := duration_ms(text)) <= 0:
        raise typer.BadParameter(f"{text!r} is zero; write a duration longer than 0s")
    return value


def duration(*names: str, help: str) -> Any:  # noqa: A002  # typer's own word, and typer's own type
    """A flag that takes `30s` and gives milliseconds."""
    return typer.Option(*names, parser=duration_ms, metavar="DURATION", help=help)


def positive_duration(*names: str, help: str, envvar: str | None = None) -> Any:  # noqa: A002  # as above
    """As `duration`, but it refuses 0."""
    return typer.Option(*names, envvar=envvar, parser=positive_duration_ms, metavar="DURATION", help=help)


def read_moment(text: str) -> Moment:
    """Read a time flag, in this machine's time zone."""
    try:
        return parse_moment(text, dt.datetime.now())  # noqa: DTZ005  # each date has its own offset
    except MomentError as error:
        raise typer.BadParameter(str(error)) from error


def moment(*names: str, help: str) -> Any:  # noqa: A002  # as above
    """A flag that takes a time and gives a `Moment`."""
    return typer.Option(*names, parser=read_moment, metavar="TIME", help=help)


def period(since: Moment | None, until: Moment | None) -> dict[str, Any]:
    """Check --since and --until, and return them as arguments for the client. The period includes both."""
    if since and until and since.first_ms > until.last_ms:
        raise typer.BadParameter("is later than --until; swap them, or add the dates", param_hint="--since")
    ends = {"since": since and since.first_ms, "until": until and until.last_ms}
    return {name: at_ms and dt.datetime.fromtimestamp(at_ms / 1_000, dt.UTC) for name, at_ms in ends.items()}


def _refuse_empty(context: typer.Context, parameter: typer.CallbackParam, value: str) -> str:
    """Refuse an explicitly empty value: an unset shell variable would otherwise select everything."""
    source = context.get_parameter_source(parameter.name or "")
    if not value and source is not None and source.name == "COMMANDLINE":
        raise typer.BadParameter("is empty, which would choose everything; give it a value, or leave the flag out")
    return value


def chooser(*names: str, help: str, metavar: str | None = None) -> Any:  # noqa: A002  # as above
    """Declare a filter flag. Without it, everything is selected."""
    return typer.Option(*names, callback=_refuse_empty, metavar=metavar, help=help)


def read_labels(texts: Sequence[str] | None, *, flag: str = "--label") -> dict[str, str]:
    """`key=value`, each key once. A value may be empty and may contain `=`."""
    labels: dict[str, str] = {}
    for text in texts or []:
        key, equals, value = text.partition("=")
        if not key or not equals:
            raise typer.BadParameter(f"{flag} {text!r}: write key=value")
        if key in labels:
            raise typer.BadParameter(f"{flag} {key!r} is given twice")
        if lists.has_another_label(value):
            lists.warn_of_list(text, flag, "label", "repeat --label for each")
        labels[key] = value
    return labels


def choices(noun: str, known: Sequence[str], which: str = "with this", more: str = "") -> Any:
    """Declare the repeated filter flag `--NOUN`, for `read_choices`."""
    text = f"Only {which} {noun}; may be repeated: {', '.join(known)}.{more}"
    return typer.Option(f"--{noun}", metavar=noun.upper(), help=text)


def read_choices(texts: list[str] | None, known: list[str], noun: str) -> list[str]:
    """Check the values of the repeated flag `--NOUN`."""
    for text in texts or ():
        if lists.is_list_of_words(text):
            raise typer.BadParameter(lists.list_problem(text, f"repeat --{noun} for each"), param_hint=f"--{noun}")
        if text not in known:
            problem = f"{text!r} is not a valid {noun}; choose from {', '.join(known)}"
            raise typer.BadParameter(problem, param_hint=f"--{noun}")
    return texts or []


def _credential(name: str, text: str) -> Any:
    return typer.Option(envvar=f"{ENV_PREFIX}_{name}", metavar="FILE", help=text)


CREDENTIALS = ("token_file", "tls_authority", "tls_certificate", "tls_key")
COMMON = ("endpoints", "namespace", "output", "timeout", *CREDENTIALS)
LOCAL = ("output",)
"""Replaces `COMMON` in commands that call no cluster."""
MUTATION = ("request_id",)
CONFIRMATION = ("yes",)
PAGING = ("limit", "all", "page_token")
EVERYWHERE = ("all_namespaces",)
SELECTION = ("label", "selector")
Root = Annotated[
    str,
    typer.Option(
        metavar="DIR", help="For a per_host handler: this host's folder. Its id becomes the cleanup's `host`."
    ),
]


@dataclasses.dataclass(frozen=True)
class Invocation:
    """The shared flags. Those that a command does not declare keep their defaults."""

    endpoints: Annotated[
        str,
        typer.Option(
            envvar=f"{ENV_PREFIX}_ENDPOINTS",
            metavar="HOST:PORT,...",
            show_default=False,
            help="Nodes to ask; one that answers is enough. Default: those of `up`, 127.0.0.1:7101 to 7103.",
        ),
    ] = DEFAULT_ENDPOINTS
    namespace: Annotated[
        str, typer.Option("--namespace", "-n", envvar=f"{ENV_PREFIX}_NAMESPACE", help="Namespace to work in.")
    ] = "default"
    output: Annotated[Output, typer.Option("--output", "-o", envvar=f"{ENV_PREFIX}_OUTPUT", help="Output format.")] = (
        Output.TABLE
    )
    timeout: Annotated[
        int, positive_duration(envvar=f"{ENV_PREFIX}_TIMEOUT", help="How long a call may take, retries included.")
    ] = DEFAULT_TIMEOUT  # type: ignore[assignment]  # typer parses defaults, too
    token_file: Annotated[str, _credential("TOKEN_FILE", "File with your token. Or set GARBAGETRUCK_TOKEN.")] = ""
    tls_authority: Annotated[str, _credential("TLS_AUTHORITY", "Use TLS, and trust this authority.")] = ""
    tls_certificate: Annotated[str, _credential("TLS_CERTIFICATE", "Your client certificate.")] = ""
    tls_key: Annotated[str, _credential("TLS_KEY", "The private key of your certificate.")] = ""
    all_namespaces: Annotated[bool, typer.Option("--all-namespaces", "-A", help="In every namespace.")] = False
    request_id: Annotated[
        str, typer.Option(metavar="UUID", help="An id for this change, so that repeating the command is harmless.")
    ] = ""
    yes: Annotated[
        bool, typer.Option("--yes", "-y", help="Do not ask for confirmation. Required without a terminal.")
    ] = False
    limit: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=1000000,
            metavar="N",
            help=f"List at most N. Default: {DEFAULT_LIMIT} at a terminal, otherwise all.",
        ),
    ] = None
    all: Annotated[bool, typer.Option("--all", help="List all, also at a terminal.")] = False
    page_token: Annotated[
        str, typer.Option(metavar="TOKEN", help="Continue where an earlier list ended (next_page_token).")
    ] = ""
    label: Annotated[
        list[str] | None, typer.Option(metavar="KEY=VALUE", help="Only with this label; may be repeated.")
    ] = None
    selector: Annotated[
        str, chooser("--selector", "-l", metavar="KEY=VALUE,...", help="Only with all these labels.")
    ] = ""
    is_sign_of_life: bool = False
    """Not a flag: see `calling.as_sign_of_life`."""
    resource: str = ""
    """Not a flag: the resource that the command names, for the advice in an error message."""
    cleanups: tuple[str, ...] = ()
    """Not a flag: that resource's cleanups as values of --cleanup, if they are known. See `cleanups.about`."""

    @property
    def timeout_s(self) -> float:
        return self.timeout / 1_000

    @property
    def proves_identity(self) -> bool:
        return bool(self.token_file or self.tls_certificate or os.environ.get(TOKEN_VARIABLE))

    @property
    def labels(self) -> dict[str, str]:
        selected = [part for part in self.selector.split(",") if part]
        return read_labels(self.label) | read_labels(selected, flag="--selector")

    @property
    def rows_max(self) -> int | None:
        """Only a terminal gets a default limit: a script would mistake a truncated list for the whole."""
        if self.all and self.limit is not None:
            raise typer.BadParameter("cannot be combined with --all; remove one, or its variable", param_hint="--limit")
        return self.limit or (DEFAULT_LIMIT if prints_to_terminal() and not self.all else None)

    def confirm(self, danger: str) -> None:
        """Ask before something that cannot be undone, and exit unless the answer is yes or `--yes` is given."""
        if self.yes:
            return
        if not can_ask():
            raise typer.BadParameter(
                f"{danger} There is no terminal to ask on, so add --yes to confirm", param_hint="--yes"
            )
        try:
            typer.confirm(f"{printable(danger)} Go on?", abort=True, err=True)
        except typer.Abort as error:
            if isinstance(error.__context__, KeyboardInterrupt):
                typer.echo(err=True)
                raise typer.Exit(Exit.INTERRUPTED) from error
            raise

    def confirm_or_warn(self, danger: str) -> None:
        """As `confirm`, but print the danger even with `--yes`, which may have been pasted from our own advice."""
        if self.yes:
            typer.echo(f"Warning: {printable(danger)}", err=True)
        self.confirm(danger)


def can_ask() -> bool:
    """Whether a person is there to answer a question."""
    return sys.stdin is not None and sys.stdin.isatty()


def prints_to_terminal() -> bool:
    return sys.stdout is not None and sys.stdout.isatty()


def command(
    app: typer.Typer,
    name: str,
    *flags: Sequence[str],
    examples: Sequence[str],
    common: Sequence[str] = COMMON,
    **settings: Any,
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Register a command whose first parameter is an `Invocation`. `flags` and `common` name the fields to declare."""
    shared = [flag for group in (*flags, common) for flag in group]

    def register(function: Callable[..., None]) -> Callable[..., None]:
        first, *parameters = inspect.signature(function).parameters.values()
        declared = inspect.signature(first.annotation).parameters
        parameters += [declared[flag].replace(kind=inspect.Parameter.KEYWORD_ONLY) for flag in shared]

        @functools.wraps(function)
        def run(**values: Any) -> None:
            invocation = first.annotation(
                resource=values.get("resource", ""), **{flag: values.pop(flag) for flag in shared}
            )
            function(invocation, **values)

        run.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]  # read by inspect
        run.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
        return app.command(name, epilog=examples_text(*examples), context_settings=settings)(run)

    return register


def examples_text(*examples: str) -> str:
    """Format the end of a help text. Click does not rewrap a paragraph that starts with a backspace."""
    title = "Example:" if len(examples) == 1 else "Examples:"
    return "\b\n" + "\n".join([title, *(f"  {each}" for each in examples)])
