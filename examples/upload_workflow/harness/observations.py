"""The harness's evidence: the services' answers, its own kills, and the files and rows that it sees.

None of it comes from the cluster. Times are seconds of the monotonic clock. A *thing* is a file or a row.
"""

import asyncio
import sqlite3
import time
from contextlib import closing
from dataclasses import dataclass, field
from pathlib import Path

STORE = "store"
DATABASE = "index.sqlite"
LOOK_EVERY_S = 0.025


@dataclass(slots=True)
class Picture:
    """One picture, as its customer knows it."""

    name: str
    things: list[str]
    """The things that the services have confirmed: row, image, and then thumbnail."""
    holder: str = "upload"
    publishing: bool = False
    """The customer has asked to publish it."""
    published: bool = False
    """The service has confirmed that."""
    discarded_s: float | None = None
    """When the customer asked to discard it."""
    interrupted: bool = False
    """The kill interrupted a request for it, so the end of its leases is not known exactly."""


@dataclass(slots=True)
class Observations:
    """Everything that the verdict needs, apart from the folder's final content."""

    pictures: list[Picture] = field(default_factory=list)
    killed: dict[str, float] = field(default_factory=dict)
    """For each killed service, the earliest time at which its session can expire."""
    deleted_s: dict[str, float] = field(default_factory=dict)
    """For each thing, when it was first missing."""
    resolution_s: float = 0.0
    """The longest time between the two looks around a deletion."""
    failover_ms: int | None = None
    """From the kill of the leader to the next acknowledged lease."""

    def things(self) -> set[str]:
        return {thing for picture in self.pictures for thing in picture.things}


async def watch(folder: Path, seen: Observations) -> None:
    """Record each deletion, until cancelled."""
    previous_s = time.monotonic()
    while True:
        began_s = time.monotonic()
        if missing := seen.things() - look(folder) - seen.deleted_s.keys():
            ended_s = time.monotonic()
            seen.deleted_s |= dict.fromkeys(missing, ended_s)
            seen.resolution_s = max(seen.resolution_s, ended_s - previous_s)
        previous_s = began_s
        await asyncio.sleep(LOOK_EVERY_S)


def look(folder: Path) -> set[str]:
    """List the things that exist. Files come first, so an image that goes after its row never seems to go before."""
    files = {f"{path.parent.name}/{path.name}" for path in (folder / STORE).glob("*/[!.]*")}
    with closing(sqlite3.connect(f"{(folder / DATABASE).absolute().as_uri()}?mode=ro", uri=True)) as database:
        return files | {name for (name,) in database.execute("SELECT name FROM rows")}


def tombstones(folder: Path) -> list[str]:
    """List the files that the handler has renamed but not yet unlinked. Its lock file is not one of them."""
    names = (path.name for path in (folder / STORE).rglob(".garbagetruck-*"))
    return sorted(name for name in names if not name.startswith(".garbagetruck-fence-"))
