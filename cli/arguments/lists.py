"""Recognises a list that was typed into an option that takes one value, as in `--root /srv/a,/srv/b`.

A separator is also a legal character in a path or a label. So a folder that exists is never taken for a list.
"""

import os
import re
from functools import cache

import typer

from garbagetruck.cli.exits import UsageError

_PATHS = re.compile(r"[,;:\s]/|,$|\{.*,.*\}")
"""A second absolute path, a comma before the next word, or braces that the shell has not expanded."""
_WORDS = re.compile(r"[,;]|\S\s+\S")
_ANOTHER_LABEL = re.compile(r"[,;\s][\w./-]+=")
_ANOTHER_CLEANUP = re.compile(r"[,;\s][\w-]+(,[^:]+)?:\w+=")


def is_list_of_words(text: str) -> bool:
    """Whether a text that is no valid name seems to be several names."""
    return bool(_WORDS.search(text))


def is_list_of_folders(text: str) -> bool:
    """Whether a text is no folder on this machine, and seems to name several."""
    return ("," in text or bool(_PATHS.search(text))) and not _is_folder(text)


def has_another_label(value: str) -> bool:
    return bool(_ANOTHER_LABEL.search(value))


def has_another_cleanup(value: str) -> bool:
    return bool(_ANOTHER_CLEANUP.search(value))


def list_problem(text: str, remedy: str) -> str:
    """Return the message of a refusal."""
    return f"{text!r} looks like a list, but the option takes one value; {remedy}"


def check_new_root(root: str, flag: str, remedy: str) -> None:
    """Refuse a list as a root of `init`. That root is on other machines, so a mere comma only gets a warning."""
    if not is_list_of_folders(root):
        return
    if _PATHS.search(root):
        exception = "If it really is the path of one folder, first create that folder on this machine"
        raise UsageError(f"{list_problem(root, remedy)}. {exception}", flag)
    warn_of_list(root, flag, "folder", remedy)


@cache  # a command may read its flags again for each page
def warn_of_list(text: str, flag: str, noun: str, remedy: str) -> None:
    """Warn of a value that is valid, but was probably meant as several."""
    typer.echo(f"Warning: {flag} {text!r} is taken as one {noun}; if you meant several, {remedy}", err=True)


def _is_folder(text: str) -> bool:
    return os.path.isdir(text)  # noqa: PTH112  # `Path.is_dir` raises for a folder that we may not enter
