"""A cluster for your application's tests: one real node, whose clock advances only when the test tells it to.

With pytest, put `pytest_plugins = ["garbagetruck.testing"]` into `conftest.py`, and use the fixture
`garbagetruck_cluster`. Without pytest, write `with Cluster() as cluster:`. See `Cluster` for what a test can do, and
`garbagetruck docs testing` for the guide.

The nodes that `garbagetruck serve` and `garbagetruck up` start never import this package, so it cannot move their
clocks.

PYTEST_DONT_REWRITE: this marker keeps pytest from warning if `conftest.py` imports `Cluster` before naming the plug-in.
"""

from garbagetruck.testing.messages import Attempt, ClusterError

# These are imported at their first use, so that the test node's process does not have to import the client.
lazy from garbagetruck.testing.cluster import Cluster
lazy from garbagetruck.testing.functions import Task

__all__ = ["Attempt", "Cluster", "ClusterError", "Task"]

pytest_plugins = ["garbagetruck.testing.fixtures"]
