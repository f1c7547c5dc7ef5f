"""The table of the names and targets that cannot be leased again yet."""

from operator import attrgetter
from typing import override

from garbagetruck.cluster.machine.records import Embargo, ResourceKey
from garbagetruck.cluster.machine.state.indexes import TargetIndex
from garbagetruck.cluster.machine.state.tables.base import DigestSum
from garbagetruck.cluster.machine.state.tables.plain_tables import Table


class EmbargoTable(Table[ResourceKey, Embargo]):
    """The table of embargoes.

    It has two indexes: the targets under embargo, and the names under embargo whose resource has been removed.
    """

    def __init__(self, digest: DigestSum, number: int) -> None:
        super().__init__(digest, number, Embargo, attrgetter("namespace", "name"))
        self.targets = TargetIndex()
        """An index of the targets under embargo.

        `TargetIndex` stores an "owner" value for each target. Here, that value is the embargo's end time (`until_ms`).
        """
        self._removed_names: dict[str, set[str]] = {}
        """For each namespace, the embargoed names whose resource has been removed."""
        self._shared: dict[str, list[int]] = {}
        """The ends of all embargoes of each target that has several. An erasure does not wait for an earlier one."""

    @override
    def put(self, key: ResourceKey, record: Embargo) -> None:
        if key in self.rows:
            self._unindex(self.rows[key])
        for target in record.targets:
            other_ms = self.targets.owner(target)
            if other_ms is None:
                self.targets.take(target, record.until_ms)
            else:
                self._index_shared(target, [*self._shared.get(target, [other_ms]), record.until_ms])
        super().put(key, record)

    @override
    def pop(self, key: ResourceKey) -> Embargo:
        record = super().pop(key)
        self._unindex(record)
        self.mark_resource_added(*key)
        return record

    def _unindex(self, record: Embargo) -> None:
        for target in record.targets:
            if ends_ms := self._shared.pop(target, None):
                ends_ms.remove(record.until_ms)
                self._index_shared(target, ends_ms)
            else:
                self.targets.free(target)

    def _index_shared(self, target: str, ends_ms: list[int]) -> None:
        self.targets.free(target)
        self.targets.take(target, max(ends_ms))
        if len(ends_ms) > 1:
            self._shared[target] = ends_ms

    def mark_resource_added(self, namespace: str, name: str) -> None:
        """Stop counting the name as one that is under embargo without a resource."""
        self._removed_names.get(namespace, set()).discard(name)

    def mark_resource_removed(self, namespace: str, name: str) -> None:
        """Record that a resource was removed while its name is under embargo. Do nothing if the name has no embargo."""
        if (namespace, name) in self.rows:
            self._removed_names.setdefault(namespace, set()).add(name)

    def count_without_resource(self, namespace: str) -> int:
        """Return the number of names in a namespace that are under embargo but no longer have a resource."""
        return len(self._removed_names.get(namespace, ()))
