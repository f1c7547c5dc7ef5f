"""The interface of a fault, which is used once: `unavailable`, `inject`, `heal`.

`proof` is an observed effect, never the mere request. It is empty if no effect was seen.
"""

from abc import ABC, abstractmethod

from garbagetruck.chaos.processes.cluster import Cluster


class Fault(ABC):
    """One disturbance of a cluster. Everything runs on the cluster's loop."""

    name: str
    proof = ""
    """The observed effect. Final after `heal`."""

    def unavailable(self, cluster: Cluster) -> str:
        """Why it cannot be injected here; empty when it can."""
        del cluster
        return ""

    @abstractmethod
    async def inject(self, cluster: Cluster) -> None: ...

    async def heal(self, cluster: Cluster) -> None:
        """By default the effect stays."""
        del cluster

    @property
    def cut_off(self) -> tuple[str, ...]:
        """Nodes that run, and can reach no majority while it lasts."""
        return ()
