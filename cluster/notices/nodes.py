"""Warnings about the nodes: no leader, no room, an invalid certificate, states that differ, and slow cluster time."""

from collections.abc import Collection, Iterable, Iterator, Mapping

from garbagetruck.base import pods
from garbagetruck.cluster.machine.digests import digests_by_node
from garbagetruck.cluster.machine.records import REFUSED_HOLD, DigestNote
from garbagetruck.cluster.notices.notice import Critical
from garbagetruck.cluster.status import NodeRole, NodeStatus

# The alerts in deploy/prometheus use the same value.
CLOCK_SPEED_MIN = 0.9
"""The speed of cluster time, relative to real time, below which `status` warns."""


def critical_warnings(statuses: Collection[NodeStatus], leader_id: str) -> Iterator[Critical]:
    """Yield a critical warning for each problem that keeps holders from renewing their leases or taking new ones."""
    if not leader_id:
        yield Critical("no leader is known")
    stop = "new leases and sessions are refused until"
    enlarge = pods.choose_remedy("", in_pod=f"; {pods.EXPAND_CLAIM}")
    for each in statuses:
        if each.storage_low:
            yield Critical(f"the disk of {each.node_id} is almost full: {stop} there is space{enlarge}")
        if each.memory_low:
            yield Critical(f"the memory of {each.node_id} is almost used up: {stop} some leases end")
        if each.access is not None and each.access.certificate_invalid:
            time = "; cluster time stands still, so no lease expires" if each.role is NodeRole.LEADER else ""
            yield Critical(
                f"clients cannot connect to {each.node_id}: its API certificate has expired, or is not valid yet, or"
                f" one of its CA certificates is out of date{time}; replace the certificate; resources whose leases are"
                f" not renewed afterwards get the hold {REFUSED_HOLD}"
            )


def digest_mismatch_warnings(noted: DigestNote | None, statuses: Mapping[str, NodeStatus]) -> dict[str, str]:
    """Return warnings about nodes whose states have different hashes (I3).

    Each warning is mapped to the command that it suggests, or to "".

    A mismatch that a node has detected is reported even before it is in the log. Such a node has already stopped
    starting cleanups, although the cluster has not paused them.
    """
    if noted is None:
        waits = "detected that the nodes' states differ, and starts no cleanup until that is resolved"
        return {Critical(f"{status.node_id} {waits}"): "" for status in statuses.values() if status.cleanups_held}
    digests = ", ".join(f"{node_id} has {digest:016x}" for node_id, digest in sorted(digests_by_node(noted).items()))
    advice = "cleanup resume --all-namespaces"
    return {
        Critical(f"digests differ at entry {noted.index}: {digests}; cleanups stay paused until `{advice}`"): advice
    }


def slow_cluster_time_warnings(statuses: Iterable[NodeStatus]) -> Iterator[str]:
    """Yield a warning if cluster time runs noticeably slower than real time."""
    for each in statuses:
        if each.clock_speed < CLOCK_SPEED_MIN:
            yield (
                f"cluster time runs at {each.clock_speed:.0%} of real time, "
                "so leases expire late and cleanups start late;"
                f" check the load and the disk of the leader, {each.node_id}, and the network between the nodes"
            )
