"""Follows the symbolic links in the path of a place, as for the paths in a grant. This does blocking I/O."""

import os

from garbagetruck.cluster.access.spellings import Spellings
from garbagetruck.cluster.cleanup.references.locating import Route
from garbagetruck.cluster.store_comparison import Sights


def trace_route(place: str, stores: Sights) -> Route:
    """Return the paths to which the place's links lead, until one of them lies in a root of `stores`."""
    paths = Spellings(stores).trace_symlinks(place.rstrip("/"))[1:]
    real = f"{os.path.realpath(place)}/"
    if "" in paths:
        return Route((real,), real, is_safe=False)
    return Route(tuple(f"{each}/" for each in paths), real)
