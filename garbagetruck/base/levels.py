"""Says what to do if the cluster's feature level is too low for a call. Nodes and clients both refuse such calls."""

from collections.abc import Iterable
from typing import Protocol

LOW_LEVEL_REMEDY = "upgrade every node, or if the cluster is new, start each of its nodes once"
"""The remedy for a low feature level, for a message whose writer does not know the members."""


class Versioned(Protocol):
    """A member of the cluster, as the machine or the API describes it."""

    @property
    def id(self) -> str: ...

    @property
    def version(self) -> str:
        """Empty until the node has started for the first time."""


def remedy_for_low_level(voters: Iterable[Versioned]) -> str:
    """Return the end of the error's sentence. A founder that has never started counts as the oldest version."""
    unstarted = [each.id for each in voters if not each.version]
    if unstarted:
        return f"the cluster is new, and waits for the first start of {', '.join(unstarted)}"
    return "upgrade every node of the cluster first"
