"""Tells a client where the files of a lease are, so that it can sync them before it keeps them."""

from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.machine.records import CleanupSpec, Resource
from garbagetruck.cluster.machine.records.outcomes import LeaseView
from garbagetruck.v1 import lease_pb2

FILE_SCHEME = "file:"


def locate(call: Call, lease: LeaseView) -> list[lease_pb2.LeasedFile] | None:
    """Return the files and folders of the lease's resource, or None if it may have one that this node cannot locate.

    The files of an ended lease are not known, either. Its session may still take the resource back, and keep it.
    """
    resource = call.node.machine.resource(lease.namespace, lease.resource)
    if not isinstance(resource, Resource) or lease.id not in resource.leases:
        return None
    files = []
    for cleanup in resource.cleanups:
        if cleanup.host or cleanup.target.startswith(FILE_SCHEME):
            file = _locate_in_roots(call, cleanup)
            if file is None:
                return None
            files.append(file)
    return files


def _locate_in_roots(call: Call, cleanup: CleanupSpec) -> lease_pb2.LeasedFile | None:
    target = call.node.cleanups.to_current_target(cleanup)
    for root in call.node.cleanups.built_in_roots():
        prefix = f"{FILE_SCHEME}{root.real}/"
        if root.id and target.startswith(prefix):
            return lease_pb2.LeasedFile(root=root.location, root_id=root.id, path=target.removeprefix(prefix))
    return None
