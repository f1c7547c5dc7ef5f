"""Reads the environment variables of flags."""

from typing import Any

import typer

from garbagetruck.base.variables import VariableError, read_variable


def check_variable_of(option: Any) -> None:
    """Make a typer option refuse a variable whose value has quotes or whitespace around it, as from an env file."""

    def read_value(context: Any) -> str | None:
        name = option.envvar or f"{context.auto_envvar_prefix}_{option.name.upper()}"
        try:
            return read_variable(name) or None
        except VariableError as error:
            raise typer.BadParameter(str(error), ctx=context) from error

    option.resolve_envvar_value = read_value
