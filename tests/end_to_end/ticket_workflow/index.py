"""The index service: records each picture once, and keeps the thumbnail that its row names. It deletes nothing."""

import asyncio
import os
import sqlite3
from contextlib import closing

import garbagetruck
from tests.end_to_end.ticket_workflow.outside import get_object, messages, step


def record(picture, original, thumbnail):
    """Return the thumbnail in the picture's row. A message that was processed twice has made two; the first wins."""
    with closing(sqlite3.connect(os.environ["DATABASE"], timeout=60)) as database, database:
        database.execute("INSERT OR IGNORE INTO pictures VALUES (?, ?, ?)", (picture, original, thumbnail))
        return database.execute("SELECT thumbnail FROM pictures WHERE name = ?", (picture,)).fetchone()[0]


async def index(message, original):
    try:
        async with garbagetruck.use(message["thumbnail"]) as thumbnail:
            step("second use")
            content = get_object(original.bucket, original.key)
            recorded = record(message["picture"], content, thumbnail.key)  # first, since a keep without a row stays
            step("row")
            if recorded == thumbnail.key:
                await thumbnail.keep()
                step("keep")
            await thumbnail.end_ticket()
    except garbagetruck.Gone:
        step("gone")
    step("inner block")


async def main():
    for message in messages("processed"):
        try:
            async with garbagetruck.use(message["original"]) as original:
                step("use")
                await index(message, original)
                await original.end_ticket()
            step("block")
        except garbagetruck.Gone:
            step("gone")


asyncio.run(main())
