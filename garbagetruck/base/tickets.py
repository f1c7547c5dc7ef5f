"""Recognises a ticket that was given in place of a resource's name. Only a node can tell whether it is valid."""

import re

from garbagetruck.base.printing import without_tickets
from garbagetruck.base.roots import TICKET_PREFIX

_BEGINNING = re.compile(rf"{TICKET_PREFIX}[\w-]{{5}}[JZp5]bEE", re.ASCII)
"""FORMAT. The base64 of a checksum of 4 bytes, and of how msgpack begins a list of 6 with a secret of 16 bytes."""
_WORD = re.compile(rf"{TICKET_PREFIX}[\w-]+", re.ASCII)
_LONG_WORD = re.compile(rf"{TICKET_PREFIX}[\w-]{{40,}}", re.ASCII)


def has_ticket(text: str) -> bool:
    """Whether the text contains a ticket, or its first 13 characters. A name such as `gtt_orders` does not."""
    return bool(_BEGINNING.search(text))


def resembles_ticket(text: str) -> bool:
    """Whether the text contains a ticket, or is one whose beginning was changed."""
    return has_ticket(text) or bool(_LONG_WORD.fullmatch(text.strip()))


def with_tickets_hidden(text: str) -> str:
    """Hide the tickets in a text. A name such as `gtt_orders_2027_01_partition_1` stays, so that a command works."""
    return _WORD.sub(lambda word: without_tickets(word[0]) if has_ticket(word[0]) else word[0], text)


def ticket_as_name_warning(remedy: str) -> str:
    """Return the warning for a lease on such a name. It does not repeat the name."""
    return (
        "the resource's name looks like a ticket. A lease on that name does not protect the ticket's file, and shows"
        f" the ticket to everybody who may list leases; to protect the file, {remedy}"
    )
