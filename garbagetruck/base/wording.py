"""Extracts commands and numbers from the cluster's messages, for the command line and the web console.

This is only for messages without structured fields: those from nodes of version 0.1 to 0.3, and the messages stored in
the replicated state, which never change. Do not add anything here for a new message. Give that message fields instead,
as docs/reference/errors.md describes.
"""

import re

from garbagetruck.base.durations import format_duration, format_remaining
from garbagetruck.base.plurals import counted

# The patterns are not precompiled, because every command imports this module, and that would slow its start.
COMMAND = (
    r"`(?:garbagetruck )?"
    r"((?:\w+ list|status|access who|cleanup (?:preview|resume|retry --retarget)|namespace limits|snapshot save)"
    r"[\w ./=:-]*|namespace set|lease acquire --unkeep|resource forget|cleanup (?:retry|discard|history))`"
)
CODE_OR_DURATION = r"""(?x)(?<![^\s(])(?:
    '[^']*' | "[^"]*"  # a quoted name stays as it is
    | `(?P<code>[^`]+)`
    | (?P<ms>[0-9]{1,16})[ ]ms
    | (?P<setting>[a-z_]+)_ms(?P<bound>_min|_max|)=(?P<setting_ms>[0-9]{1,16})
)(?![^\s,;:.)])"""
SAYS_WHEN = "again"
"""If an error message contains this word, it already says when to retry, so no retry hint is added."""
SAYS_HOW = "garbagetruck "
"""A text which shows that an error message already suggests a command, so that no second suggestion is printed."""


def read_ms(detail: str, name: str) -> int | None:
    """Return the number in an event detail such as `due_ms=17624`, or None if the detail has another form."""
    found = re.fullmatch(rf"{name}=([0-9]+)", detail)
    return None if found is None else int(found[1])


def reword_duration(sentence: str) -> str:
    """Replace the last duration in milliseconds in a message with a readable one, such as `20m27s` for `1227966 ms`."""
    found = re.fullmatch(r"(.* )([0-9]{1,16}) ms\b(.*)", sentence, re.DOTALL)
    return sentence if found is None else f"{found[1]}{format_remaining(int(found[2]))}{found[3]}"


def reword_range_as_durations(problem: str) -> str:
    """Rewrite the milliseconds in a range error, such as `is 5; it must be from 1000 to 60000`, as durations."""
    return re.sub(r"(?<= )(\d+)(?: ms)?(?=[;,)]| to |$)", lambda found: format_duration(int(found[1])), problem)


def reword_older_node_error(reason: str, message: str) -> str:
    """Make an error message from an older node more readable.

    Version 0.1 writes `1 lease(s)`, and versions 0.1 and 0.2 write durations in milliseconds.
    """
    if reason in {"RESOURCE_IN_USE", "RESOURCE_HAS_OTHER_HOLDERS"}:
        return re.sub(r"(?<=' has )(\d+) ((?:other )?lease)\(s\)", lambda has: counted(int(has[1]), has[2]), message)
    if reason in {"LEASE_ENDED", "SESSION_ENDED", "RESOURCE_BEING_CLEANED", "REQUEST_ID_REUSED"}:
        return reword_duration(message)
    return message
