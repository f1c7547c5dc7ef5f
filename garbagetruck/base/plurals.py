"""Writes a number with its noun, for messages. It imports nothing, so that the pure machine can use it."""


def counted(number: int, noun: str) -> str:
    """`1 lease`, `0 leases`, `1,200 leases`. The noun's plural must end in a plain `s`."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"
