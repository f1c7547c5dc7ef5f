"""The format of the generated ids of leases, sessions and holds: 26 base-32 characters, which encode 130 bits."""

CHARACTERS = "0123456789abcdefghjkmnpqrstvwxyz"
"""Crockford's base-32 alphabet, which omits the letters that are easily confused with digits."""
ID_LENGTH = 26
_TO_CHARACTERS = CHARACTERS.encode() * 8


def encode_id(unguessable: bytes) -> str:
    """Convert unpredictable bytes to an id, with one base-32 character for each byte."""
    return unguessable.translate(_TO_CHARACTERS).decode()
