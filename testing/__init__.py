"""A cluster for an application's tests: a real node whose time passes only when the test says so.

With pytest, write `pytest_plugins = ["garbagetruck.testing"]` in `conftest.py`, and take the fixture
`garbagetruck_cluster`. Without it, use `with Cluster() as cluster`. docs/guides/testing.md has the rest.

No node that `serve` or `up` starts imports this package, so nothing can move its clock.

PYTEST_DONT_REWRITE: pytest would otherwise warn if a `conftest.py` has imported `Cluster` before it names the plug-in.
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


def _resolve(name: str) -> object:
    """Import a public name at its first use. These need the client, which the node's process does not need."""
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)


if not TYPE_CHECKING:  # a type checker would accept any name from a module with this hook
    __getattr__ = _resolve
