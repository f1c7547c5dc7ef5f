"""The base class of all faults that a chaos test can inject.

A fault object is used only once. The `Stage`, through which a scenario injects faults, checks that the fault is
available, and calls `inject` and then `heal`. The fault's `proof` is its evidence that it worked. It must describe an
effect that was observed, and not merely that the fault was requested.
"""

from abc import ABC, abstractmethod

from garbagetruck.chaos.processes.cluster import Cluster


class Fault(ABC):
    """A fault that can be injected into a cluster and healed again. All methods run on the cluster's event loop."""

    name: str
    proof = ""
    """A description of the fault's observed effect, or an empty string if there was none. Read it after `heal`."""

    def unavailable_reason(self, cluster: Cluster) -> str:
        """Return the reason why the fault cannot be injected here, or an empty string if it can."""
        del cluster
        return ""

    @abstractmethod
    async def inject(self, cluster: Cluster) -> None: ...

    async def heal(self, cluster: Cluster) -> None:
        """Undo the fault. The default implementation does nothing."""
        del cluster

    @property
    def cut_off_nodes(self) -> tuple[str, ...]:
        """The ids of the nodes that keep running, but cannot reach a majority while the fault lasts."""
        return ()
