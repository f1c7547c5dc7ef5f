"""Makes orphans, claims and dead letters behind the API of a test."""

from garbagetruck.cluster.machine.records import ReportResult
from garbagetruck.cluster.machine.records.operations import ClaimCleanup, ReportCleanup
from garbagetruck.cluster.machine.records.outcomes import CleanupClaimed
from garbagetruck.v1 import cleanup_spec_pb2, lease_pb2
from tests.unit.api.stand import Stand

FILE = cleanup_spec_pb2.CleanupSpec(handler="file", parameters={"path": "uploads/42"})


async def orphan(api: Stand, resource: str = "uploads/42", path: str = "uploads/42") -> None:
    """A resource whose only lease was given back, its cleanup due."""
    cleanup = cleanup_spec_pb2.CleanupSpec(handler="file", parameters={"path": path})
    lease = (
        await api.leases.Acquire(lease_pb2.AcquireRequest(resource=resource, holder="h", ttl_ms=1_000, cleanup=cleanup))
    ).lease
    await api.leases.Release(lease_pb2.ReleaseRequest(lease_id=lease.id))
    api.gateway.apply(at_ms=api.gateway.clock_ms + 2_001)


def claim(api: Stand, resource: str = "uploads/42") -> CleanupClaimed:
    present = next(each for each in api.gateway.machine.ready(10) if each.name == resource)
    (outcome,) = api.gateway.apply(
        ClaimCleanup("default", resource, present.generation, present.revision, "n1", 5_000, "identity")
    )
    assert isinstance(outcome, CleanupClaimed), outcome
    return outcome


def dead_letter(api: Stand, resource: str = "uploads/42") -> None:
    token = claim(api, resource).token
    api.gateway.apply(ReportCleanup("default", resource, token, ReportResult.FAILED_FOR_GOOD, "disk on fire"))


async def trashed(api: Stand, resource: str, until_ms: int) -> None:
    await orphan(api, resource, resource)
    token = claim(api, resource).token
    api.gateway.apply(ReportCleanup("default", resource, token, ReportResult.DONE, trash_until_ms=until_ms))
