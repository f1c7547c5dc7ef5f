"""Provides the advice for calls that need a higher feature level than the cluster has.

The feature level is the set of features that every node supports. A call that needs more is rejected, both by nodes and
by clients.
"""

from collections.abc import Iterable
from typing import Protocol

LOW_LEVEL_REMEDY = "upgrade every node, or if the cluster is new, start each of its nodes once"
"""The advice to show if the cluster's feature level is too low.

This generic text is for callers that have no list of the cluster's members.
"""


class Versioned(Protocol):
    """A cluster member with an id and a software version, from either the state machine or the API."""

    @property
    def id(self) -> str: ...

    @property
    def version(self) -> str:
        """The node's software version. Empty until the node has started for the first time."""


def format_feature_level_advice(voters: Iterable[Versioned]) -> str:
    """Return the advice that ends an error about a feature that not all nodes support (a too low feature level).

    One of the cluster's initial nodes may never have started, and then counts as running the oldest version. So the
    advice names such nodes.
    """
    unstarted = [each.id for each in voters if not each.version]
    if unstarted:
        return f"the cluster is new, and waits for the first start of {', '.join(unstarted)}"
    return "upgrade every node of the cluster first"
