"""Detects a list that was typed into an option that takes one value, as in `--root /srv/a,/srv/b`.

Separators such as commas are also legal in paths and labels, so the path of an existing folder is never treated as a
list.
"""

import os
import re
from functools import cache

import typer

from garbagetruck.cli.exits import UsageError

_PATHS = re.compile(r"[,;:\s]/|,$|\{.*,.*\}")
"""Matches signs of a list of paths: a second absolute path, a trailing comma, or unexpanded shell braces."""
_WORDS = re.compile(r"[,;]|\S\s+\S")
_ANOTHER_LABEL = re.compile(r"[,;\s][\w./-]+=")
_ANOTHER_CLEANUP = re.compile(r"[,;\s][\w-]+(,[^:]+)?:\w+=")


def is_list_of_words(text: str) -> bool:
    """Return True if the text looks like several names. Call this only for a text that is not a valid name."""
    return bool(_WORDS.search(text))


def is_list_of_folders(text: str) -> bool:
    """Return True if the text looks like several paths, and is not an existing folder on this machine."""
    return ("," in text or bool(_PATHS.search(text))) and not _is_folder(text)


def contains_second_label(value: str) -> bool:
    return bool(_ANOTHER_LABEL.search(value))


def contains_second_cleanup(value: str) -> bool:
    return bool(_ANOTHER_CLEANUP.search(value))


def format_list_error(text: str, remedy: str) -> str:
    """Return the error message for a list that was given to an option that takes one value."""
    return f"{text!r} looks like a list, but the option takes one value; {remedy}"


def check_new_root(root: str, flag: str, remedy: str) -> None:
    """Raise `UsageError` if a root that is given to `init` looks like a list of paths.

    If a comma is the only sign of a list, just warn. The root is a folder on other machines, and its name there could
    really contain a comma.
    """
    if not is_list_of_folders(root):
        return
    if _PATHS.search(root):
        exception = "If it really is the path of one folder, first create that folder on this machine"
        raise UsageError(f"{format_list_error(root, remedy)}. {exception}", flag)
    warn_about_list(root, flag, "folder", remedy)


@cache  # warn only once, although a command may parse its flags again for each page
def warn_about_list(text: str, flag: str, noun: str, remedy: str) -> None:
    """Warn that a value looks like a list, but is treated as a single value."""
    typer.echo(f"Warning: {flag} {text!r} is taken as one {noun}; if you meant several, {remedy}", err=True)


def _is_folder(text: str) -> bool:
    return os.path.isdir(text)  # noqa: PTH112 - never raises
