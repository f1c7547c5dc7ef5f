"""The watcher polls the disk and the database, and records each deletion.

It never asks the cluster, so its journal is independent evidence.
"""

import asyncio
import time

from examples.upload_workflow.journal import Did, Journal
from examples.upload_workflow.ledger import read_ledger
from examples.upload_workflow.pictures import GRACE_S
from examples.upload_workflow.services import Surroundings, run
from examples.upload_workflow.shelves import look

LOOK_EVERY_S = 0.025


async def watch(around: Surroundings, journal: Journal) -> None:
    """Record each deleted file or row with the times of the polls before and after. Runs until it is killed."""
    there: set[str] = set()
    looked_s = time.monotonic()
    journal.note(Did.WATCHING)
    while True:
        # What is missing in this look went after the last one began, and before this one ended.
        began_s = time.monotonic()
        if began_s - looked_s > GRACE_S / 2:  # during a stall, a thing may have come and gone
            ledger = read_ledger(around.folder)
            there |= ledger.made - ledger.gone.keys()
        present = look(around.folder)
        ended_s = time.monotonic()
        for thing in sorted(there - present):
            journal.note(Did.GONE, thing, at_s=ended_s, until_s=looked_s)
        there, looked_s = present, began_s
        await asyncio.sleep(LOOK_EVERY_S)


if __name__ == "__main__":
    run(watch)
