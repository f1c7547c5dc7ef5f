"""Formats a count with its noun, for messages.

It imports nothing, so that the deterministic state machine can use it.
"""


def counted(number: int, noun: str) -> str:
    """Format a count with its noun, as in `1 lease` or `1,200 leases`. The plural is formed by appending `s`."""
    ending = "" if number == 1 else "s"
    return f"{number:,} {noun}{ending}"
