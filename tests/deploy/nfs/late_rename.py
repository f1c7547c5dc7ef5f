"""A cleanup whose rename reaches the server only after another client has changed something. It runs in the guest."""

import asyncio
from unittest import mock

from garbagetruck.cluster.handlers.file import removal, trash
from garbagetruck.cluster.handlers.file.walk import rename_no_replace
from tests.integration.cleanup.calls import clean, file_handler


def clean_late(root, elsewhere, change, period):
    """`elsewhere` is the root as the other client sees it. Returns the attempt's error."""
    (root / "staging").mkdir(parents=True)
    (root / "staging/cover").write_text("in use" if change == "folder" else "garbage")

    def late(folder, old, *arguments, **options):
        if old == b"cover" and change == "folder":
            (elsewhere / "staging").rename(elsewhere / "album")
        elif old == b"cover":
            (elsewhere / "staging/cover").rename(elsewhere / "cleaned")
            (elsewhere / "staging/cover").write_text("in use")
        rename_no_replace(folder, old, *arguments, **options)

    async def attempt():
        async with file_handler(root, trash=period or "0s") as handler:
            with mock.patch.object(trash if period else removal, "rename_no_replace", late):
                return (await clean(handler, "staging/cover")).error

    return asyncio.run(attempt())
