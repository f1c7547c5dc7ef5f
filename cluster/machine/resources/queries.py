"""The queries of `resources`, which `Machine` offers. Nothing here changes the state."""

from garbagetruck.cluster.machine import erasure_marks, keeping
from garbagetruck.cluster.machine.records import Resource, Tombstone
from garbagetruck.cluster.machine.resources import grace, protections
from garbagetruck.cluster.machine.state.reader import StateReader


class ResourceQueries(StateReader):
    """The questions about one resource, its grace and its guests."""

    def resource(self, namespace: str, name: str) -> Resource | Tombstone | None:
        """Return the resource with this name, or the record of its finished cleanup, or None if neither exists."""
        key = (namespace, name)
        return self._state.resources.get(key) or self._state.tombstones.get(key)

    def find_similar_name(self, namespace: str, name: str, token: int = 0) -> str:
        """Return the name of another resource that is easily confused with `name`, or "" if there is none.

        If the resource `name` exists, a similar name is returned only for the lease that created the resource, whose
        token must be passed as `token`.
        """
        other = self._state.resources.find_similar_name(namespace, name)
        own = self._state.resources.get((namespace, name)) if other else None
        return other if own is None or own.generation == token else ""

    def will_be_cleaned(self, resource: Resource) -> bool:
        """Return True if the resource has a cleanup, has not been made permanent, and does not only protect."""
        return self._state.will_be_cleaned(resource)

    def may_lose_target(self, resource: Resource) -> bool:
        """Return True if the resource's cleanup, or a dropped row, may delete its target after its leases and holds."""
        return self._state.may_lose_target(resource)

    def grace_ms(self, resource: Resource) -> int:
        """Return the resource's effective grace: what clients requested, but at least the applicable minimum."""
        return self._state.grace_ms(resource)

    def grace_ends_ms(self, resource: Resource) -> int:
        """Return when the grace of a resource without leases ends, or has ended."""
        return grace.grace_ends_ms(self._state, resource, max(resource.orphaned_ms, resource.held_until_ms))

    def only_protects(self, resource: Resource) -> bool:
        """Return True if the resource owns its target only to protect it. It is then neither cleaned nor kept."""
        return resource.only_protects

    def list_guests(self, target: str) -> list[Resource]:
        """Return the resources that protect this target without owning it."""
        return protections.list_guests(self._state, target)

    def has_guests(self, resource: Resource) -> bool:
        """Return True if the resource's cleanups must wait, because other resources protect one of its targets."""
        return protections.has_guests(self._state, resource)

    def is_held(self, target: str) -> bool:
        """Return True if a hold protects this target, whether it is on the target's owner or on a guest."""
        return bool(protections.list_holding(self._state, target))

    def is_kept(self, target: str) -> bool:
        """Return True if the cluster remembers that this target was kept, and no erasure is about to end that keep."""
        state = self._state
        if state.erasures.rows and erasure_marks.find_marked_owner(state, target) is not None:
            return False
        return keeping.is_kept(state, target)
