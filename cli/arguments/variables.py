"""Reads the environment variables of flags, which may come from an env file with quotes, spaces or CRLF.

Free text, such as a prefix or a cleanup, loses only its line end. Without its quotes or spaces it could name other
files than the user meant, so those stay, with a warning.
"""

from typing import Annotated, Any, get_args, get_origin

from garbagetruck.base.variables import describe_literal_extras, tidy_setting, without_line_end
from garbagetruck.cli.arguments.flags import COMMON
from garbagetruck.cli.output.render import print_note

_TEXT_TYPES = (str, str | None, list[str], list[str] | None)


def tidy_variable_of(option: Any, annotation: object) -> None:
    """Make a typer option tidy the value of its variable. `annotation` is that of the command's parameter."""
    declared = get_args(annotation)[0] if get_origin(annotation) is Annotated else annotation
    is_free_text = declared in _TEXT_TYPES and option.name not in COMMON
    read_exact_value = option.resolve_envvar_value

    def read_value(context: Any) -> str | None:
        text = read_exact_value(context) or ""
        if not is_free_text:
            return tidy_setting(text) or None
        text = without_line_end(text)
        name = option.envvar or f"{context.auto_envvar_prefix}_{option.name.upper()}"
        if warning := describe_literal_extras(name, text):
            print_note(f"Warning: {warning}")
        return text or None

    option.resolve_envvar_value = read_value
