"""Declares and parses the flags that several commands share, and passes them to a command as an `Invocation`.

The shared flags are declared on each command that takes them, so that users can write them after the command's name.

Each flag has an environment variable, which the flag overrides. typer derives the variable's name from the command and
the flag (`GARBAGETRUCK_LEASE_LIST_LIMIT`). The flags in `COMMON` have one variable for all commands
(`GARBAGETRUCK_ENDPOINTS`).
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
"""The API addresses of the first three nodes that `garbagetruck up` starts by default."""
DEFAULT_TIMEOUT = "5s"
DEFAULT_LIMIT = 100
ENV_PREFIX = "GARBAGETRUCK"
TOKEN_VARIABLE = f"{ENV_PREFIX}_TOKEN"
"""The environment variable that holds the access token.

There is no flag for the token, because every user of a machine can read a process's arguments.
"""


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


def parse_duration_flag(text: str) -> int:
    """Parse a duration such as `30s` into milliseconds. Raise a usage error if it is invalid."""
    try:
        return parse_duration_ms(text)
    except DurationError as error:
        raise typer.BadParameter(str(error)) from error


def parse_positive_duration_flag(text: str) -> int:
    """Parse a duration such as `30s` into milliseconds. Raise a usage error if it is invalid or zero."""
    if (value := parse_duration_flag(text)) <= 0:
        raise typer.BadParameter(f"{text!r} is zero; write a duration longer than 0s")
    return value


def duration_option(*names: str, description: str) -> Any:
    """Declare a flag that takes a duration such as `30s`, and converts it to milliseconds."""
    return typer.Option(*names, parser=parse_duration_flag, metavar="DURATION", description=description)


def positive_duration_option(*names: str, description: str, envvar: str | None = None) -> Any:
    """Declare a flag that takes a duration above zero, and converts it to milliseconds."""
    return typer.Option(
        *names, envvar=envvar, parser=parse_positive_duration_flag, metavar="DURATION", description=description
    )


def parse_time_flag(text: str) -> Moment:
    """Parse the value of a time flag. A time without a zone is in this machine's time zone."""
    try:
        return parse_moment(text, dt.datetime.now())  # noqa: DTZ005  # the UTC offset depends on the date
    except MomentError as error:
        raise typer.BadParameter(str(error)) from error


def time_option(*names: str, description: str) -> Any:
    """Declare a flag that takes a time, and converts it to a `Moment`."""
    return typer.Option(*names, parser=parse_time_flag, metavar="TIME", description=description)


def parse_time_range(since: Moment | None, until: Moment | None) -> dict[str, Any]:
    """Validate --since and --until, and return them as keyword arguments for the client. Both ends are inclusive."""
    if since and until and since.first_ms > until.last_ms:
        raise typer.BadParameter("is later than --until; swap them, or add the dates", param_hint="--since")
    ends = {"since": since and since.first_ms, "until": until and until.last_ms}
    return {name: at_ms and dt.datetime.fromtimestamp(at_ms / 1_000, dt.UTC) for name, at_ms in ends.items()}


def _reject_empty_value(context: typer.Context, parameter: typer.CallbackParam, value: str) -> str:
    """Reject a filter flag with an empty value, because an unset shell variable would otherwise select everything."""
    source = context.get_parameter_source(parameter.name or "")
    if not value and source is not None and source.name == "COMMANDLINE":
        raise typer.BadParameter("is empty, which would select everything; give it a value, or leave the flag out")
    return value


def filter_option(*names: str, description: str, metavar: str | None = None) -> Any:
    """Declare a filter flag. Omitting the flag selects everything, but passing an empty value is an error."""
    return typer.Option(*names, callback=_reject_empty_value, metavar=metavar, description=description)


def read_labels(texts: Sequence[str] | None, *, flag: str = "--label") -> dict[str, str]:
    """Parse `key=value` texts into labels. Each key may appear only once. A value may be empty or contain `=`."""
    labels: dict[str, str] = {}
    for text in texts or []:
        key, equals, value = text.partition("=")
        if not key or not equals:
            raise typer.BadParameter(f"{flag} {text!r}: write key=value")
        if key in labels:
            raise typer.BadParameter(f"{flag} {key!r} is given twice")
        if lists.contains_second_label(value):
            lists.warn_about_list(text, flag, "label", "repeat --label for each")
        labels[key] = value
    return labels


def choice_option(noun: str, known: Sequence[str], which: str = "with this", more: str = "") -> Any:
    """Declare a repeatable filter flag, named after `noun`, whose values must be in `known`.

    The command validates the values with `validate_choices`.
    """
    text = f"Only {which} {noun}; may be repeated: {', '.join(known)}.{more}"
    return typer.Option(f"--{noun}", metavar=noun.upper(), description=text)


def validate_choices(texts: list[str] | None, known: list[str], noun: str) -> list[str]:
    """Return the values of the repeatable flag named after `noun`. Raise a usage error if one is not in `known`."""
    for text in texts or ():
        if lists.is_list_of_words(text):
            raise typer.BadParameter(lists.format_list_error(text, f"repeat --{noun} for each"), param_hint=f"--{noun}")
        if text not in known:
            problem = f"{text!r} is not a valid {noun}; choose from {', '.join(known)}"
            raise typer.BadParameter(problem, param_hint=f"--{noun}")
    return texts or []


def _declare_credential_file_option(name: str, text: str) -> Any:
    return typer.Option(envvar=f"{ENV_PREFIX}_{name}", metavar="FILE", description=text)


CREDENTIALS = ("token_file", "tls_authority", "tls_certificate", "tls_key")
COMMON = ("endpoints", "namespace", "output", "timeout", *CREDENTIALS)
LOCAL = ("output",)
"""The shared flags of commands that do not call a cluster. Such commands declare these instead of `COMMON`."""
MUTATION = ("request_id",)
CONFIRMATION = ("yes",)
PAGING = ("limit", "all", "page_token")
EVERYWHERE = ("all_namespaces",)
SELECTION = ("label", "selector")
Root = Annotated[
    str,
    typer.Option(
        metavar="DIR",
        description="The local folder of a per_host handler. Its host id is added to the cleanup as `host`.",
    ),
]


@dataclasses.dataclass(frozen=True)
class Invocation:
    """The values of the shared flags for one run of a command.

    Flags that the command does not declare keep their defaults.
    """

    endpoints: Annotated[
        str,
        typer.Option(
            envvar=f"{ENV_PREFIX}_ENDPOINTS",
            metavar="HOST:PORT,...",
            show_default=False,
            description="Addresses of nodes; one reachable node is enough. Default: 127.0.0.1:7101 to 7103, as for"
            " `up`.",
        ),
    ] = DEFAULT_ENDPOINTS
    namespace: Annotated[
        str, typer.Option("--namespace", "-n", envvar=f"{ENV_PREFIX}_NAMESPACE", description="Namespace to work in.")
    ] = "default"
    output: Annotated[
        Output, typer.Option("--output", "-o", envvar=f"{ENV_PREFIX}_OUTPUT", description="Output format.")
    ] = Output.TABLE
    timeout: Annotated[
        int,
        positive_duration_option(
            envvar=f"{ENV_PREFIX}_TIMEOUT", description="How long a call may take, retries included."
        ),
    ] = DEFAULT_TIMEOUT  # type: ignore[assignment]  # typer parses defaults, too
    token_file: Annotated[
        str, _declare_credential_file_option("TOKEN_FILE", "File with your token. Or set GARBAGETRUCK_TOKEN.")
    ] = ""
    tls_authority: Annotated[
        str, _declare_credential_file_option("TLS_AUTHORITY", "Use TLS, and trust this CA certificate.")
    ] = ""
    tls_certificate: Annotated[str, _declare_credential_file_option("TLS_CERTIFICATE", "Your client certificate.")] = ""
    tls_key: Annotated[str, _declare_credential_file_option("TLS_KEY", "The private key of your certificate.")] = ""
    all_namespaces: Annotated[bool, typer.Option("--all-namespaces", "-A", description="In every namespace.")] = False
    request_id: Annotated[
        str,
        typer.Option(metavar="UUID", description="An id for this change, so that repeating the command is harmless."),
    ] = ""
    yes: Annotated[
        bool, typer.Option("--yes", "-y", description="Do not ask for confirmation. Scripts mostly need this.")
    ] = False
    limit: Annotated[
        int | None,
        typer.Option(
            ge=1,
            le=1000000,
            metavar="N",
            description=f"List at most N rows. Default: {DEFAULT_LIMIT} at a terminal, otherwise all.",
        ),
    ] = None
    all: Annotated[bool, typer.Option("--all", description="List everything, even at a terminal.")] = False
    page_token: Annotated[
        str, typer.Option(metavar="TOKEN", description="Continue where an earlier list ended (next_page_token).")
    ] = ""
    label: Annotated[
        list[str] | None, typer.Option(metavar="KEY=VALUE", description="Only with this label; may be repeated.")
    ] = None
    selector: Annotated[
        str, filter_option("--selector", "-l", metavar="KEY=VALUE,...", description="Only with all these labels.")
    ] = ""
    allows_unusable_token: bool = False
    """True if the command calls the cluster even when its access token is unusable, such as an empty token file.

    This field is not a flag. `calling.allow_unusable_token` sets it.
    """
    resource: str = ""
    """The resource that the command acts on, which error messages insert into suggested commands. It is not a flag."""
    cleanups: tuple[str, ...] = ()
    """The cleanups of `resource`, if known, formatted as values of --cleanup for use in suggested commands.

    It is set by `cleanups.with_resource_context`, not by a flag.
    """

    @property
    def timeout_s(self) -> float:
        return self.timeout / 1_000

    @property
    def has_credentials(self) -> bool:
        """True if the user has supplied a token or a client certificate."""
        return bool(self.token_file or self.tls_certificate or os.environ.get(TOKEN_VARIABLE))

    @property
    def labels(self) -> dict[str, str]:
        selected = [part for part in self.selector.split(",") if part]
        return read_labels(self.label) | read_labels(selected, flag="--selector")

    @property
    def rows_max(self) -> int | None:
        """The maximum number of rows to list, or None for no limit.

        The default limit applies only at a terminal, because a script would mistake a truncated list for a complete
        one.
        """
        if self.all and self.limit is not None:
            raise typer.BadParameter(
                "cannot be combined with --all; remove one of them, or unset its environment variable",
                param_hint="--limit",
            )
        if self.limit:
            return self.limit
        return DEFAULT_LIMIT if is_stdout_terminal() and not self.all else None

    def confirm(self, danger: str) -> None:
        """Ask the user to confirm an irreversible action, unless `--yes` was given. Exit if the user declines."""
        if self.yes:
            return
        if not can_prompt():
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
        """Ask for confirmation like `confirm`, but with `--yes` print the danger as a warning.

        The user may have pasted `--yes` as part of a suggested command, without knowing the danger.
        """
        if self.yes:
            typer.echo(f"Warning: {printable(danger)}", err=True)
        self.confirm(danger)


def can_prompt() -> bool:
    """Return True if stdin is a terminal, so that the user can answer a prompt."""
    return sys.stdin is not None and sys.stdin.isatty()


def is_stdout_terminal() -> bool:
    return sys.stdout is not None and sys.stdout.isatty()


def command(
    app: typer.Typer,
    name: str,
    *flags: Sequence[str],
    examples: Sequence[str],
    common: Sequence[str] = COMMON,
    **settings: Any,
) -> Callable[[Callable[..., None]], Callable[..., None]]:
    """Return a decorator that registers a function as a command, and adds shared flags to that command.

    The function receives the values of the shared flags in its first parameter, whose type must be `Invocation` or a
    subclass. `flags` and `common` name the fields of that type which become flags.
    """
    shared = [flag for group in (*flags, common) for flag in group]

    def register(function: Callable[..., None]) -> Callable[..., None]:
        first, *parameters = inspect.signature(function).parameters.values()
        declared = inspect.signature(first.annotation).parameters
        parameters += [declared[flag].replace(kind=inspect.Parameter.KEYWORD_ONLY) for flag in shared]

        @functools.wraps(function)
        def run_with_invocation(**values: Any) -> None:
            invocation = first.annotation(
                resource=values.get("resource", ""), **{flag: values.pop(flag) for flag in shared}
            )
            function(invocation, **values)

        run_with_invocation.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
        run_with_invocation.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
        return app.command(name, epilog=format_examples(*examples), context_settings=settings)(run_with_invocation)

    return register


def format_examples(*examples: str) -> str:
    """Format examples for the end of a help text. The leading backspace stops click from rewrapping them."""
    title = "Example:" if len(examples) == 1 else "Examples:"
    return "\b\n" + "\n".join([title, *(f"  {each}" for each in examples)])
