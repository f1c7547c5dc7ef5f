"""How a search matches targets, in the record of deletions and in the history alike."""

import unicodedata
from urllib.parse import unquote


def searchable(target: str) -> str:
    """One spelling of a target: people type neither percent signs nor a particular Unicode form."""
    return unicodedata.normalize("NFC", unquote(target))


def touches(target: str, wanted: str) -> bool:
    """A search for a file also finds the cleanup of a folder above it. Both texts are `searchable`."""
    return wanted in target or wanted.startswith((f"{target}/", f"{target.partition(':')[2]}/"))
