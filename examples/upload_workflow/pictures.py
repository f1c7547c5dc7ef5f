"""The names and lease settings that the services share.

An image and its row are one resource, named like the image. A thumbnail is a resource of its own.
"""

from garbagetruck import Cleanup

SESSION_TTL_S = 10.0
"""The leases of a crashed service end after at most this long."""
GRACE_S = 2.0
"""A cleanup starts this long after the last lease has ended."""
CALL_TIMEOUT_S = 20.0
"""Longer than an election, so that a failover delays a call to the cluster but does not fail it."""


def image(picture: str) -> str:
    return f"images/{picture}.png"


def thumbnail(picture: str) -> str:
    return f"thumbnails/{picture}.png"


def row(picture: str) -> str:
    return f"rows/{picture}"


def image_cleanups(picture: str) -> list[Cleanup]:
    """The row is deleted first, so it never names a missing file."""
    return [Cleanup("index", path=row(picture)), Cleanup("pictures", path=image(picture))]


def thumbnail_cleanup(picture: str) -> Cleanup:
    return Cleanup("pictures", path=thumbnail(picture))
