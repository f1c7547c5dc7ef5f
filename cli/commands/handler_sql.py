"""The work of `garbagetruck handler sql`: from a configuration file to SQL for the database, without a connection."""

import os
from collections.abc import Mapping
from pathlib import Path

import typer

from garbagetruck.cli.exits import Exit
from garbagetruck.cli.output.render import fail, print_data, print_note
from garbagetruck.cluster.config.checks import SettingsError
from garbagetruck.cluster.config.loading import load_one_handler
from garbagetruck.cluster.handlers.settings import HandlerSettingsError
from garbagetruck.cluster.handlers.sql.declarations import read_declarations
from garbagetruck.cluster.handlers.sql.options import read_sql_options
from garbagetruck.cluster.handlers.sql.scripts import format_grant, format_removal


def print_script(name: str, config: Path, *, remove: bool) -> None:
    """Print the grant for a handler's surveys, or the removal of the triggers. If that fails, print why and exit."""
    try:
        print_data(_format_sql(name, config, remove=remove), end="")
    except SettingsError as error:
        print_note(*(f"Error: {problem}" for problem in error.problems))
        raise typer.Exit(Exit.REFUSED) from error
    except HandlerSettingsError as error:
        fail(error)


def _format_sql(name: str, config: Path, *, remove: bool) -> str:
    handler = load_one_handler(config, name, os.environ, ["references", "statements"])
    if handler.kind != "sql":
        raise HandlerSettingsError(name, "kind", f"is {handler.kind}", "name a handler of the kind sql")
    if remove:
        return format_removal(has_statements=bool(handler.options.get("statements")))
    references = handler.options.get("references")
    if not references or not isinstance(references, Mapping):
        remedy = f"add a table [handlers.{name}.references.NAME]: see `garbagetruck docs references`"
        raise HandlerSettingsError(name, "references", "declares nothing, so there is no SQL to print", remedy)
    read_declarations(name, references)  # a script for 0.8 expects a migration, and must not get a grant instead
    address = load_one_handler(config, name, os.environ, ["dsn"]).options_with_secrets()
    return format_grant(name, read_sql_options(name, address).dsn)
