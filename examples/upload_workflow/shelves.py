"""Lists the files on disk and the rows in the database.

It must not know: the journals, the cluster.
"""

import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

from examples.upload_workflow.pictures import DATABASE, FILES

TOMBSTONE = ".garbagetruck-"
"""The file handler renames a file to this prefix before it unlinks it."""
FENCE = ".garbagetruck-fence-"
"""The prefix of the handler's lock file, which stays in each root."""


def look(folder: Path) -> set[str]:
    """Every thing that is there now. Raises `sqlite3.Error`.

    Files are read first, so an image that is deleted after its row never seems to go before it.
    """
    store = folder / FILES
    files = {f"{path.parent.name}/{path.name}" for path in store.glob("*/*") if not path.name.startswith(".")}
    return files | set(_rows(folder / DATABASE))


def leftovers(folder: Path) -> list[str]:
    """Files that the handler renamed but did not unlink."""
    found = (path.name for path in (folder / FILES).rglob(f"{TOMBSTONE}*"))
    return sorted(name for name in found if not name.startswith(FENCE))


def _rows(path: Path) -> Iterator[str]:
    if not path.exists():
        return
    with closing(sqlite3.connect(f"{path.absolute().as_uri()}?mode=ro", uri=True)) as database:
        for (name,) in database.execute("SELECT name FROM rows"):
            yield name
