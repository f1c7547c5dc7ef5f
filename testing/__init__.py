"""A cluster for your application's tests: one real node, whose clock advances only when the test tells it to.

With pytest, put `pytest_plugins = ["garbagetruck.testing"]` into `conftest.py`, and use the fixture
`garbagetruck_cluster`. Without pytest, write `with Cluster() as cluster:`. See `Cluster` for what a test can do, and
`garbagetruck docs testing` for the guide.

The nodes that `garbagetruck serve` and `garbagetruck up` start never import this package, so it cannot move their
clocks.

PYTEST_DONT_REWRITE: this marker keeps pytest from warning if `conftest.py` imports `Cluster` before naming the plug-in.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from garbagetruck.testing.messages import Attempt, ClusterError

if TYPE_CHECKING:
    from garbagetruck.testing.cluster import Cluster
    from garbagetruck.testing.functions import Task

__all__ = ["Attempt", "Cluster", "ClusterError", "Task"]

pytest_plugins = ["garbagetruck.testing.fixtures"]

_MODULES = {"Cluster": "cluster", "Task": "functions"}


def _import_public_name(name: str) -> object:
    """Import `Cluster` or `Task` at first use, so that the test node's process does not have to import the client."""
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)


if not TYPE_CHECKING:  # a type checker that saw `__getattr__` would accept misspelled names
    __getattr__ = _import_public_name
