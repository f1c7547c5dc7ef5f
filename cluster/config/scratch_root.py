"""Recognises the root that `init --scratch` has added. It has no trash, even if its handler does not say so.

`init` writes a handler and a grant for that root together, under names that it reserves. The handler's name alone
proves nothing, so a handler without that grant gets a trash like any other.
"""

from collections.abc import Mapping
from pathlib import Path

from garbagetruck.base.reading import FileError, read_toml

SCRATCH_HANDLER = "tmp"
SCRATCH_NAME = "scratch"
"""The name of the root's grant, and of its namespace."""


def is_scratch_root(handler: Mapping[str, object], grants_file: Path) -> bool:
    """Return True if the table of the handler `tmp` has one root, which the grant `scratch` is for. This blocks."""
    try:
        grant = read_toml(grants_file).get(SCRATCH_NAME)
    except FileError:
        return False  # the node reports that file when it loads the grants
    match handler, grant:
        case {"kind": "file", "roots": [str(root)]}, {"namespaces": [namespace], "cleanups": [*cleanups]}:
            return namespace == SCRATCH_NAME and f"{root}/" in cleanups
        case _:
            return False
