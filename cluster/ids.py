"""The ids of leases, sessions and holds: 26 characters, which carry 130 bits."""

CHARACTERS = "0123456789abcdefghjkmnpqrstvwxyz"
"""Crockford's base 32: no letters that are taken for digits when read aloud."""
ID_LENGTH = 26
_TO_CHARACTERS = CHARACTERS.encode() * 8


def id_of(unguessable: bytes) -> str:
    """One character for each byte."""
    return unguessable.translate(_TO_CHARACTERS).decode()
