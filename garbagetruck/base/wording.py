"""Reads commands and numbers out of the cluster's sentences, for the command line and the console.

It is for text that has no fields: what a node of version 0.1 to 0.3 says, and the stored sentences, which never change.
Add nothing here for a new message. Give that message fields instead, as docs/reference/errors.md describes.
"""

import re

from garbagetruck.base.durations import format_duration, format_remaining
from garbagetruck.base.plurals import counted

# The patterns are compiled at their first use, because every command imports this module.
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
SAYS_WHEN, SAYS_HOW = "again", "garbagetruck "
"""A message with these words says when to retry, or what to run. They only keep a remedy from being printed twice."""


def read_ms(detail: str, name: str) -> int | None:
    """The number in an event's detail such as `due_ms=17624`; None for any other text."""
    found = re.fullmatch(rf"{name}=([0-9]+)", detail)
    return None if found is None else int(found[1])


def reword_duration(sentence: str) -> str:
    """Write the last `1227966 ms` of a sentence as `20m27s`."""
    found = re.fullmatch(r"(.* )([0-9]{1,16}) ms\b(.*)", sentence, re.DOTALL)
    return sentence if found is None else f"{found[1]}{format_remaining(int(found[2]))}{found[3]}"


def reword_bounds(problem: str) -> str:
    """Write the milliseconds of `is 5; it must be from 1000 to 60000` as durations."""
    return re.sub(r"(?<= )(\d+)(?: ms)?(?=[;,)]| to |$)", lambda found: format_duration(int(found[1])), problem)


def reword_refusal(reason: str, message: str) -> str:
    """Version 0.1 says `1 lease(s)`, and versions 0.1 and 0.2 count in milliseconds."""
    if reason in {"RESOURCE_IN_USE", "RESOURCE_HAS_OTHER_HOLDERS"}:
        return re.sub(r"(?<=' has )(\d+) ((?:other )?lease)\(s\)", lambda has: counted(int(has[1]), has[2]), message)
    if reason in {"LEASE_ENDED", "SESSION_ENDED", "RESOURCE_BEING_CLEANED", "REQUEST_ID_REUSED"}:
        return reword_duration(message)
    return message
