"""The `NoteCopy` operation: a holder says that it has saved a permanent copy of what it leases.

The resource's cleanups then skip the trash. Otherwise the bytes would lie there after an erasure of the copy (I20).
"""

from garbagetruck.cluster.machine.leasing import views
from garbagetruck.cluster.machine.records.operations import NoteCopy
from garbagetruck.cluster.machine.records.outcomes import Acknowledged, Refused
from garbagetruck.cluster.machine.state import State, transitions


def note_copy(state: State, operation: NoteCopy) -> Acknowledged | Refused:
    """Mark the lease's resource as copied. One that is permanent, or that only protects its file, is left as it is."""
    lease = state.leases.get(operation.lease_id)
    if lease is None or lease.namespace != operation.namespace or views.has_session_ended(state, lease):
        return views.build_ended_lease_refusal(state, operation.lease_id, operation.namespace)
    resource = state.resources[lease.namespace, lease.resource]
    if state.will_be_cleaned(resource) and not resource.erasure_id:
        transitions.mark_copied(state, resource)
    return Acknowledged()
