"""Reads the values of environment variables as the author of an env file meant them.

Docker's `--env-file` passes quotes and spaces as a part of the value, and a shell keeps the carriage returns of a file
that was saved on Windows. `client/node/settings.js` has the same rules.
"""

import os
from collections.abc import Mapping

QUOTES = "\"'"


def read_variable(name: str, environment: Mapping[str, str] = os.environ) -> str:
    """Return the variable's value as `tidy_setting` does, or "" if it is not set."""
    return tidy_setting(environment.get(name, ""))


def read_flag(name: str, *, default: bool) -> bool:
    """Return whether the variable is on, or `default` if it is not set. Raises `ValueError` for any other value."""
    text = read_variable(name)
    match text.strip().lower():
        case "":
            return default
        case "1" | "true" | "yes" | "on":
            return True
        case "0" | "false" | "no" | "off":
            return False
        case _:
            raise ValueError(f"{name}: is {text!r}; write 1 or 0")


def tidy_setting(text: str) -> str:
    """Return a setting without the whitespace and the pair of quotes around it.

    The path of an existing file stays as it is. For example, a node that has its data in a folder whose name ends with
    a carriage return must find that folder again.
    """
    plain = unquote(text)
    is_exact_path = plain != text and os.path.lexists(text)
    return text if is_exact_path else plain


def unquote(text: str) -> str:
    """Remove the whitespace around the text, and then one pair of quotes. Spaces inside the quotes stay."""
    text = text.strip()
    is_quoted = len(text) > 1 and text[0] in QUOTES and text[0] == text[-1]
    return text[1:-1] if is_quoted else text


def without_line_end(text: str) -> str:
    return text.rstrip("\r\n")


def describe_literal_extras(name: str, text: str) -> str:
    """Return a warning if a value that is taken literally has quotes or whitespace around it, or else "".

    The warning does not show the value, which may be a secret.
    """
    if text != without_line_end(text):
        extra = "a line end, such as a carriage return from Windows"
    elif text != text.strip():
        extra = "the spaces at its start or end"
    elif text != unquote(text):
        extra = "the quotes around it"
    else:
        return ""
    return f"the value of the variable {name} includes {extra}; correct the variable unless you mean that"
