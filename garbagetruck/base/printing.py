"""Prints times, sizes and others' text, which must not show a secret, begin a line, move the cursor or reverse text."""

import re
import time
from collections.abc import Iterable

from garbagetruck.base.roots import TICKET_PREFIX

HIDDEN = "[hidden]"
SIZE_UNITS = ("B", "KiB", "MiB", "GiB", "TiB", "PiB")
_TICKET = re.compile(rf"({TICKET_PREFIX}[\w-]{{4}})[\w-]{{20,}}", re.ASCII)


def printable(text: str) -> str:
    """Replace unprintable characters with Python's escape sequences. A second call changes nothing."""
    if text.isprintable():
        return text
    return "".join(each if each.isprintable() else each.encode("unicode_escape").decode() for each in text)


def without_secrets(text: str, secrets: Iterable[str]) -> str:
    for secret in secrets:
        text = text.replace(secret, HIDDEN)
    return text


def without_tickets(text: str) -> str:
    """Leave only the beginning of each ticket, which is a part of its checksum."""
    return _TICKET.sub(rf"\1{HIDDEN}", text)


def shortened(text: str, characters_max: int) -> str:
    """Cut a message that is too long. A command in backticks goes whole, because a part of it could do other things."""
    if len(text) <= characters_max:
        return text
    start = text[:characters_max]
    ends_in_command = start.count("`") % 2 == 1
    return start.rpartition("`")[0] + "…" if ends_in_command else start


def format_moment(wall_ms: int) -> str:
    """Milliseconds since 1970 as `2026-12-24T18:00:00Z`."""
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(wall_ms // 1_000))


def format_bytes(size: float) -> str:
    """A size as `512 B` or `1.5 GiB`."""
    power = min(max(int(size).bit_length() - 1, 0) // 10, len(SIZE_UNITS) - 1)
    return f"{size / 1_024**power:.{1 if power else 0}f} {SIZE_UNITS[power]}"
