"""Detects tickets in text, for example where one was passed by mistake as a resource's name.

A ticket is a secret token with which one program hands a temporary file to another. This module recognizes only its
format. Only a node can check whether a ticket is valid.
"""

import re

from garbagetruck.base.printing import without_tickets
from garbagetruck.base.roots import TICKET_PREFIX

_BEGINNING = re.compile(rf"{TICKET_PREFIX}[\w-]{{5}}[JZp5]bEE", re.ASCII)
"""Matches the first 13 characters of a ticket.

FORMAT: a ticket is `TICKET_PREFIX` followed by base64. The encoded data starts with a 4-byte checksum. Next comes the
msgpack header of a 6-element list, whose first element is a 16-byte secret.
"""
_WORD = re.compile(rf"{TICKET_PREFIX}[\w-]+", re.ASCII)


def has_ticket(text: str) -> bool:
    """Return True if the text contains a ticket, or its first 13 characters. `gtt_orders`, for example, does not."""
    return bool(_BEGINNING.search(text))


def with_tickets_hidden(text: str) -> str:
    """Redact the tickets in a text.

    An ordinary name such as `gtt_orders_2027_01_partition_1` is left intact, so that a suggested command with that name
    still works.
    """
    return _WORD.sub(lambda word: without_tickets(word[0]) if has_ticket(word[0]) else word[0], text)
