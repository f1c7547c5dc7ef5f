"""Converts the parameters `path` and `root` to a `Place`, and to the canonical target `file:/real/root/a/b`.

This module only processes strings and never accesses the disk, since the file need not exist yet.

Invariants:

- A `Place` is strictly below its root. No segment is `.`, `..` or empty.
- No segment begins with `RESERVED_PREFIX`, so no client can target the handler's lock or its temporary names.
- Different spellings of one path give the same target. A symbolic link could give a file a second target, but walk.py
  follows no links, so nothing is ever deleted through that second target.

This module does not deal with how files are opened and removed.
"""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from garbagetruck.base.targets import TARGET_BYTES_MAX, TARGET_SEGMENTS_MAX
from garbagetruck.cluster.handlers import RESERVED_PREFIX, reject_unknown_parameters
from garbagetruck.cluster.handlers.interface import InvalidParametersError

SCHEME = "file"
SEGMENT_BYTES_MAX = 255
_ASCII_CONTROL = re.compile(r"[\x00-\x1f\x7f]")


@dataclass(frozen=True, slots=True)
class Root:
    """A configured folder below which the handler may delete files."""

    name: str
    """The name by which a client selects this root in the parameter `root`."""
    configured: str
    """The root's absolute path as the operator wrote it, without a trailing slash."""
    real: str
    """The root's path with all symbolic links resolved, as of the handler's latest check."""


class Place:
    """A validated path below a root. Treat it as immutable."""

    __slots__ = ("name", "parents", "path", "root", "target")

    def __init__(self, root: Root, path: str) -> None:
        self.root = root
        self.path = path
        """The path relative to the root: one or more segments, separated by single slashes."""
        self.target = f"{SCHEME}:{root.real}/{path}"
        """The canonical target, such as `file:/srv/uploads/42.jpg`."""
        self.parents = path.encode().split(b"/")
        """The names of the folders between the root and the file, outermost first."""
        self.name = self.parents.pop()
        """The last segment of the path."""


def locate(parameters: Mapping[str, str], roots: Sequence[Root]) -> Place:
    """Return the `Place` that a cleanup's parameters name. Raises `InvalidParametersError`.

    A relative path starts at the root named by `root`, or else at the first of `roots`, which must not be empty. An
    absolute path must be inside a root, and may use either the root's configured path or its resolved path.
    """
    reject_unknown_parameters(parameters, ("path", "root"), "give `path`, and `root` if needed")
    path = parameters.get("path", "")
    if not path:
        raise InvalidParametersError("path", "is missing or empty", "name a file below the root, as in uploads/42")
    if not path.isprintable():
        _check_characters(path)
    root, relative = _split_root(path, parameters.get("root"), roots)
    place = Place(root, _normalize_path(relative))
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


def _split_root(path: str, wanted: str | None, roots: Sequence[Root]) -> tuple[Root, str]:
    """Return the root that `path` belongs to, and the path relative to that root. `wanted` is the parameter `root`."""
    candidates = roots if wanted is None else [root for root in roots if root.name == wanted]
    if not candidates:
        known = ", ".join(root.name for root in roots)
        raise InvalidParametersError("root", "is not a root of this handler", f"name one of {known}, or leave it out")
    if not path.startswith("/"):
        return candidates[0], path
    # Collapse slashes, so that `//srv/files/x` equals `/srv/files/x`. Dot segments are not collapsed, so
    # `/srv/./files/x` does not match the root `/srv/files`.
    collapsed = "/" + "/".join(filter(None, path.split("/")))
    for root in candidates:
        for prefix in (root.configured, root.real):
            if collapsed == prefix or collapsed.startswith(f"{prefix}/"):
                return root, collapsed[len(prefix) + 1 :]
    raise InvalidParametersError(
        "path", "lies outside the handler's roots", "specify an absolute path inside a root, or a relative path"
    )


def _normalize_path(relative: str) -> str:
    """Remove empty and `.` segments from a relative path, and validate the other segments."""
    enclosed = f"/{relative}/"
    if "//" not in enclosed and "/." not in enclosed and len(relative.encode()) <= SEGMENT_BYTES_MAX:
        return relative  # Fast path: no segment is empty, begins with a dot, or is too long.
    segments = [segment for segment in relative.split("/") if segment not in ("", ".")]
    if not segments:
        raise InvalidParametersError("path", "names the root itself", "name a file or folder below the root")
    for segment in segments:
        if segment == "..":
            raise InvalidParametersError("path", "contains `..`", "write the path without `..`")
        if segment.startswith(RESERVED_PREFIX):
            raise InvalidParametersError(
                "path", f"contains a name that begins with {RESERVED_PREFIX}", "use another name"
            )
        if len(segment.encode()) > SEGMENT_BYTES_MAX:
            raise InvalidParametersError(
                "path", "contains a name that is too long", f"use {SEGMENT_BYTES_MAX} bytes at most"
            )
    return "/".join(segments)
