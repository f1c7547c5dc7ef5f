"""Builds the warnings about nodes that would fail after a restart, from the results of `node/restart_check.py`."""

from collections.abc import Iterator, Mapping

from garbagetruck.base.reasons import WarningDetail, WarningReason
from garbagetruck.cluster.access.certificates import issuer_validity
from garbagetruck.cluster.access.grants import Mode
from garbagetruck.cluster.status import NodeStatus, RestartFacts

PEER_CERTIFICATES = ("raft.tls_certificate", "raft.tls_client_certificate")
COPY_OVER = "copy the new files over the old ones, which needs no restart"


def restart_warnings(statuses: Mapping[str, NodeStatus], now_ms: int) -> Iterator[WarningDetail]:
    """Yield a warning for each node that must not be stopped, with the cause and the remedy."""
    for node_id, status in sorted(statuses.items()):
        if problem := next(_find_restart_problems(status, statuses, now_ms), ""):
            warning = f"{node_id} would not come back if it were restarted now: {problem}"
            yield WarningDetail(node_id, WarningReason.CANNOT_RESTART, warning)


def _find_restart_problems(status: NodeStatus, statuses: Mapping[str, NodeStatus], now_ms: int) -> Iterator[str]:
    """Yield the reasons why this node could not start again, or could not rejoin its peers."""
    if len(statuses) > 1:
        yield from _describe_expired_peer_certificates(status, now_ms)
    if status.restart is None:
        yield from _find_restart_problems_without_check(status)
    elif status.restart.problem:
        yield status.restart.problem
    else:
        yield from _untrusted_certificate_problems(status.restart, statuses)


def _describe_expired_peer_certificates(status: NodeStatus, now_ms: int) -> Iterator[str]:
    """Yield a problem for each expired certificate that the node currently uses for TLS between nodes.

    Pointing the configuration at other certificate files would not solve the problem, because running peers keep using
    the old paths.
    """
    expiries = status.access.expiries if status.access else ()
    for name, expires_ms in expiries:
        if name in PEER_CERTIFICATES and expires_ms <= now_ms:
            yield f"{name} has expired; renew it (`garbagetruck tls renew`), and {COPY_OVER}"


def _find_restart_problems_without_check(status: NodeStatus) -> Iterator[str]:
    """Yield the known restart problems of a node whose restart check has not finished in time."""
    access = status.access
    if access is None:
        return
    if access.grants_problem and access.mode == Mode.ENFORCE.value:
        yield f"access.grants: {access.grants_problem}"
    if access.tls_problem:
        yield access.tls_problem


def _untrusted_certificate_problems(own: RestartFacts, statuses: Mapping[str, NodeStatus]) -> Iterator[str]:
    """Yield a problem for each peer that does not trust the CA of this node's certificate."""
    for peer_id, peer in sorted(statuses.items()):
        if peer.restart is None or not peer.restart.authorities:
            continue
        if any(issuer_validity(chain, peer.restart.authorities) is None for chain in own.chains):
            yield (
                f"its certificate is not trusted by {peer_id}; add the certificate's CA to the file raft.tls_authority"
                " on every node"
            )
