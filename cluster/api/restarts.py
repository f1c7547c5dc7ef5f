"""Says which nodes could not come back from a restart, from what `node/restart_check.py` has found on each."""

from collections.abc import Iterator, Mapping

from garbagetruck.base.reasons import WarningDetail, WarningReason
from garbagetruck.cluster.access.certificates import issuer_validity
from garbagetruck.cluster.access.grants import Mode
from garbagetruck.cluster.status import NodeStatus, RestartFacts

PEER_CERTIFICATES = ("raft.tls_certificate", "raft.tls_client_certificate")
COPY_OVER = "copy the new files over the old ones, which needs no restart"


def restart_warnings(heard: Mapping[str, NodeStatus], now_ms: int) -> Iterator[WarningDetail]:
    """One warning for each node that must not be stopped, with the cause and the remedy."""
    for node_id, status in sorted(heard.items()):
        if problem := next(_problems(status, heard, now_ms), ""):
            warning = f"{node_id} could not come back from a restart: {problem}"
            yield WarningDetail(node_id, WarningReason.CANNOT_RESTART, warning)


def _problems(status: NodeStatus, heard: Mapping[str, NodeStatus], now_ms: int) -> Iterator[str]:
    if len(heard) > 1:
        yield from _expired_peer_certificates(status, now_ms)
    if status.restart is None:
        yield from _of_unchecked_node(status)
    elif status.restart.problem:
        yield status.restart.problem
    else:
        yield from _distrust(status.restart, heard)


def _expired_peer_certificates(status: NodeStatus, now_ms: int) -> Iterator[str]:
    """These are the files in use. New paths in the configuration do not help, since running peers keep the old ones."""
    for name, expires_ms in status.access.expiries if status.access else ():
        if name in PEER_CERTIFICATES and expires_ms <= now_ms:
            yield f"{name} has expired; renew it (`garbagetruck tls renew`), and {COPY_OVER}"


def _of_unchecked_node(status: NodeStatus) -> Iterator[str]:
    """What is certain of a node that has not checked itself, as before version 0.7."""
    access = status.access
    if access is None:
        return
    if access.grants_problem and access.mode == Mode.ENFORCE.value:
        yield f"access.grants: {access.grants_problem}"
    if access.tls_problem:
        yield access.tls_problem


def _distrust(own: RestartFacts, heard: Mapping[str, NodeStatus]) -> Iterator[str]:
    """Name the peers that lack the CA of this node's certificate."""
    for peer_id, peer in sorted(heard.items()):
        if peer.restart is None or not peer.restart.authorities:
            continue
        if any(issuer_validity(chain, peer.restart.authorities) is None for chain in own.chains):
            yield f"{peer_id} does not trust its certificate; add its CA to the file raft.tls_authority on every node"
