"""A cluster for an application's tests: a real node whose time passes only when the test says so.

With pytest, write `pytest_plugins = ["garbagetruck.testing"]` in `conftest.py`, and take the fixture
`garbagetruck_cluster`. Without it, use `with Cluster() as cluster`. docs/testing.md has the rest.

No node that `serve` or `up` starts imports this package, so nothing can move its clock.

PYTEST_DONT_REWRITE: pytest would otherwise warn if a `conftest.py` has imported `Cluster` before it names the plug-in.
"""

from garbagetruck.testing.cluster import Cluster
from garbagetruck.testing.functions import Task
from garbagetruck.testing.messages import Attempt, ClusterError

__all__ = ["Attempt", "Cluster", "ClusterError", "Task"]

pytest_plugins = ["garbagetruck.testing.fixtures"]
