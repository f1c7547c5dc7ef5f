"""Turns the parameters `path` and `root` into a place, and the canonical target `file:/real/root/segment/segment`.

This works on text alone, since the file need not exist yet.

Invariants:

- A place lies strictly below its root. No segment is `.`, `..` or empty.
- No segment begins with `RESERVED_PREFIX`, so no client can name the lock or a tombstone.
- Two spellings of one place give one target. A symbolic link could give a file a second target, but walk.py follows no
  links, so that target is never removed.

Must not know: how things are opened and removed.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from garbagetruck.base.targets import TARGET_BYTES_MAX, TARGET_SEGMENTS_MAX
from garbagetruck.cluster.handlers import RESERVED_PREFIX, check_keys
from garbagetruck.cluster.handlers.interface import InvalidParametersError

SCHEME = "file"
SEGMENT_BYTES_MAX = 255
_ASCII_CONTROL = re.compile(r"[\x00-\x1f\x7f]")


@dataclass(frozen=True, slots=True)
class Root:
    """A folder below which things may be removed."""

    name: str
    """What a client may call it in the parameter `root`."""
    configured: str
    """The absolute path as the operator wrote it, without a slash at its end."""
    real: str
    """The same with all symbolic links resolved, as they were when the handler last looked."""


class Place:
    """A path below a root. It is never changed."""

    __slots__ = ("name", "parents", "path", "root", "target")

    def __init__(self, root: Root, path: str) -> None:
        self.root = root
        self.path = path
        """Relative to the root: at least one segment, with one slash between two."""
        self.target = f"{SCHEME}:{root.real}/{path}"
        """The canonical target."""
        self.parents = path.encode().split(b"/")
        """The names of the folders to walk through, from the root."""
        self.name = self.parents.pop()
        """The last name."""


def locate(parameters: Mapping[str, str], roots: Sequence[Root]) -> Place:
    """Find the place that the parameters name. `roots` is not empty. Raises `InvalidParametersError`.

    A relative path is meant from the root named by `root`, else from the first one; an absolute path has to lie within
    a root, written as the operator wrote it or resolved.
    """
    check_keys(parameters, ("path", "root"), "give `path`, and `root` if needed")
    path = parameters.get("path", "")
    if not path:
        raise InvalidParametersError("path", "is missing or empty", "name a file below the root, as in uploads/42")
    if not path.isprintable():
        _check_characters(path)
    root, relative = _choose(path, parameters.get("root"), roots)
    place = Place(root, _normal(relative))
    target = place.target
    if len(target.encode()) > TARGET_BYTES_MAX or target.count("/") > TARGET_SEGMENTS_MAX:
        raise InvalidParametersError(
            "path", "is too long", f"use at most {TARGET_BYTES_MAX} bytes and {TARGET_SEGMENTS_MAX} segments in all"
        )
    return place


def _check_characters(path: str) -> None:
    if _ASCII_CONTROL.search(path):
        raise InvalidParametersError("path", "contains a control character", "use printable text")
    try:
        path.encode()
    except UnicodeEncodeError:
        raise InvalidParametersError("path", "is not valid UTF-8", "use names that are valid UTF-8") from None


def _choose(path: str, wanted: str | None, roots: Sequence[Root]) -> tuple[Root, str]:
    named = roots if wanted is None else [root for root in roots if root.name == wanted]
    if not named:
        known = ", ".join(root.name for root in roots)
        raise InvalidParametersError("root", "is not a root of this handler", f"name one of {known}, or none")
    if not path.startswith("/"):
        return named[0], path
    # Collapse slashes, so that `//srv/files/x` equals `/srv/files/x`. Dots stay: a prefix with one matches no root.
    plain = "/" + "/".join(filter(None, path.split("/")))
    for root in named:
        for prefix in (root.configured, root.real):
            if plain == prefix or plain.startswith(f"{prefix}/"):
                return root, plain[len(prefix) + 1 :]
    raise InvalidParametersError(
        "path", "lies outside the handler's roots", "name a path below a root, or a relative one"
    )


def _normal(relative: str) -> str:
    """Drop the segments that are empty or `.`, and check the others."""
    enclosed = f"/{relative}/"
    if "//" not in enclosed and "/." not in enclosed and len(relative.encode()) <= SEGMENT_BYTES_MAX:
        return relative  # no segment is empty, begins with a dot, or is too long
    segments = [segment for segment in relative.split("/") if segment not in ("", ".")]
    if not segments:
        raise InvalidParametersError("path", "names the root itself", "name something below it")
    for segment in segments:
        if segment == "..":
            raise InvalidParametersError("path", "contains `..`", "name the path without going up")
        if segment.startswith(RESERVED_PREFIX):
            raise InvalidParametersError(
                "path", f"contains a name that begins with {RESERVED_PREFIX}", "use another name"
            )
        if len(segment.encode()) > SEGMENT_BYTES_MAX:
            raise InvalidParametersError(
                "path", "contains a name that is too long", f"use {SEGMENT_BYTES_MAX} bytes at most"
            )
    return "/".join(segments)
