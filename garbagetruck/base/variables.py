"""Reads environment variables, and refuses values that an env file has spoiled.

Docker's `--env-file` passes quotes and spaces as a part of the value, and a shell keeps the carriage returns of a file
that was saved on Windows. Such a value would name another namespace, folder or prefix than its author meant.
`client/node/settings.js` has the same rules.

No message shows more of a value than its quotes, because it may be a secret.
"""

import os
from collections.abc import Mapping
lazy import json

from garbagetruck.base.problems import ProblemError

QUOTES = (
    '"',
    "'",
    "\N{LEFT DOUBLE QUOTATION MARK}",
    "\N{LEFT SINGLE QUOTATION MARK}",
    "\N{DOUBLE LOW-9 QUOTATION MARK}",
)


class VariableError(ProblemError, ValueError):
    """A variable's value has quotes or whitespace around it."""


def read_variable(name: str, environment: Mapping[str, str] = os.environ) -> str:
    """Return the variable's value, or "" if it is not set.

    Raise `VariableError` if it has quotes or whitespace around it. Whitespace around JSON is allowed.
    """
    text = environment.get(name, "")
    if (problem := describe_surroundings(name, text)) and not _is_json_list_or_table(text):
        raise VariableError(problem, "correct it where it is set, such as in an env file")
    return text


def _is_json_list_or_table(text: str) -> bool:
    try:
        return isinstance(json.loads(text), list | dict)
    except ValueError, RecursionError:
        return False


def describe_surroundings(name: str, text: str) -> str:
    """Return a sentence about the quotes or whitespace around a variable's value, or "" if it has none."""
    if text.startswith(QUOTES):
        return f"the variable {name} has quotes in its value ({text[0]}…{text[0]})"
    if text.endswith(("\r", "\n")):
        return f"the variable {name} has a line end in its value (…{text[-1].encode('unicode_escape').decode()})"
    if text != text.strip():
        return f"the variable {name} has spaces around its value"
    return ""


def read_flag(name: str, *, default: bool) -> bool:
    """Return whether the variable is on, or `default` if it is not set. Raises `ValueError` for any other value."""
    text = read_variable(name)
    match text.lower():
        case "":
            return default
        case "1" | "true" | "yes" | "on":
            return True
        case "0" | "false" | "no" | "off":
            return False
        case _:
            raise ValueError(f"{name}: is {text!r}; write 1 or 0")
