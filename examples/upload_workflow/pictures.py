"""What the services agree on: how a picture's things are called, where they lie, and what becomes of a picture.

A *thing* is a file or a row: `images/0007.png`, `rows/0007`, `thumbnails/0007.png`. An image and its row are one
resource, named like the image. A thumbnail is a resource of its own.
"""

from enum import StrEnum
from pathlib import Path

from garbagetruck import Cleanup

SESSION_TTL_S = 10.0
"""How long a service may be silent until its session expires."""
GRACE_S = 2.0
"""How long a thing is left alone after its last lease."""

FILES = "store"
DATABASE = "index.sqlite"
JOURNALS = "journals"


class Fate(StrEnum):
    """What the customer does with a picture."""

    DRAFT = "draft"
    """Not sent yet: the upload service holds it to the end. No thumbnail."""
    OPEN = "open"
    """Open in the editor: the processing service holds it to the end."""
    PUBLISHED = "published"
    """Permanent: the cluster stops tracking it, so it needs no lease."""
    DISCARDED = "discarded"
    """Thrown away: nobody holds it any more, so it is garbage."""


_FATES = (
    Fate.DRAFT,
    Fate.OPEN,
    Fate.PUBLISHED,
    Fate.OPEN,
    Fate.DISCARDED,
    Fate.OPEN,
    Fate.PUBLISHED,
    Fate.DISCARDED,
)


def fate_of(number: int) -> Fate:
    return _FATES[number % len(_FATES)]


def image(number: int) -> str:
    return f"images/{number:04d}.png"


def thumbnail(number: int) -> str:
    return f"thumbnails/{number:04d}.png"


def row(number: int) -> str:
    return f"rows/{number:04d}"


def things_of(resource: str) -> list[str]:
    """A resource's things, in the order of deletion. The row goes first, so it never names a missing file."""
    return [row(int(Path(resource).stem)), resource] if resource.startswith("images/") else [resource]


def cleanups_of(resource: str) -> list[Cleanup]:
    """One cleanup for each thing. The operator registered both handlers (`processes.HANDLERS`)."""
    return [Cleanup("index" if thing.startswith("rows/") else "pictures", path=thing) for thing in things_of(resource)]


def path_of(folder: Path, thing: str) -> Path:
    """Where a file lies. `folder`: the demo's."""
    return folder / FILES / thing
