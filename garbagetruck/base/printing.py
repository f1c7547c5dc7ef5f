"""Formats times and sizes, and makes untrusted text safe to print.

Printed text must not reveal a secret, start a new line, move the cursor, or reverse the text direction.
"""

import re
import time
from collections.abc import Iterable

from garbagetruck.base.roots import TICKET_PREFIX

HIDDEN = "[hidden]"
SIZE_UNITS = ("B", "KiB", "MiB", "GiB", "TiB", "PiB")
_TICKET = re.compile(rf"({TICKET_PREFIX}[\w-]{{4}})[\w-]{{20,}}", re.ASCII)
_PASSWORD = re.compile(
    r"(://[^\s:/]*:).*(?=@)|([?&;\s'](?:(?:ssl)?password|passwd|pwd)=)[^&]*?(?=&|'(?:\s|$)|$)",
    re.DOTALL | re.IGNORECASE,
)


def printable(text: str) -> str:
    """Replace unprintable characters with Python's escape sequences. This is idempotent."""
    if text.isprintable():
        return text
    return "".join(each if each.isprintable() else each.encode("unicode_escape").decode() for each in text)


def redact_secrets(text: str, secrets: Iterable[str]) -> str:
    for secret in secrets:
        text = text.replace(secret, HIDDEN)
    return text


def without_tickets(text: str) -> str:
    """Redact each ticket in the text, keeping only its prefix and a part of its checksum."""
    return _TICKET.sub(rf"\1{HIDDEN}", text)


def without_passwords(text: str) -> str:
    """Redact the password of each database's address in the text. Where its end is unclear, more is redacted."""
    return _PASSWORD.sub(rf"\1\2{HIDDEN}", text)


def truncate_message(text: str, characters_max: int) -> str:
    """Truncate a message to `characters_max` characters.

    If that would cut a command in backticks, the whole command is dropped, because a partial command could do something
    else. A command has no backtick of its own, and the one that opens it follows a space. So this also holds if a
    user's text in the message has backticks.
    """
    if len(text) <= characters_max:
        return text
    start = text[:characters_max]
    before, backtick, _ = start.rpartition("`")
    may_end_in_command = backtick and before[-1:] in ("", " ", "(")
    return f"{before}…" if may_end_in_command else start


def format_moment(wall_ms: int) -> str:
    """Format a Unix time in milliseconds as UTC, such as `2026-12-24T18:00:00Z`."""
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(wall_ms // 1_000))


def format_bytes(size: float) -> str:
    """Format a number of bytes with a binary unit, such as `512 B` or `1.5 GiB`."""
    highest_bit = max(int(size).bit_length() - 1, 0)
    power = min(highest_bit // 10, len(SIZE_UNITS) - 1)
    decimals = 1 if power else 0
    return f"{size / 1_024**power:.{decimals}f} {SIZE_UNITS[power]}"
