"""Reads those of the cluster's texts that have no structured fields.

These are the sentences in the replicated state, which never change. Each function here reads only a fixed part, where
no user's text can be. Do not add anything for a new message. Give that message fields instead, as
docs/reference/errors.md describes.
"""

import re

from garbagetruck.base.durations import format_remaining

ROWS_DECIDE = "rows decide what becomes of it: "
"""FORMAT: it begins the stored detail of a resource that was forgotten because a row needed its file."""
LEFT_TO_ROWS = "left to the rows"
"""What is shown instead of that detail, which is no longer true once the row has gone."""


def is_left_to_rows(detail: str) -> bool:
    """Return True if an event's detail says that a row needed the file when its cleanup was due."""
    return detail.startswith(ROWS_DECIDE)


def read_ms(detail: str, name: str) -> int | None:
    """Return the number in an event detail such as `due_ms=17624`, or None if the detail has another form."""
    found = re.fullmatch(rf"{name}=([0-9]+)", detail)
    return None if found is None else int(found[1])


def reword_duration(sentence: str) -> str:
    """Make the milliseconds with which a stored sentence ends readable, such as `20m27s` for `1227966 ms`."""
    found = re.fullmatch(r"(.* )([0-9]{1,16}) ms", sentence, re.DOTALL)
    return sentence if found is None else f"{found[1]}{format_remaining(int(found[2]))}"
