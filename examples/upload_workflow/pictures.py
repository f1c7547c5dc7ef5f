"""The names and times that the services share."""

TTL_S = 10.0
"""The leases of a crashed service end after at most this long."""
GRACE_S = 2.0
"""A cleanup starts this long after the last lease has ended."""


def image(picture: str) -> str:
    return f"images/{picture}.png"


def row(picture: str) -> str:
    return f"rows/{picture}"
