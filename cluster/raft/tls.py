"""Sets up mutual TLS between nodes, and determines which node a certificate identifies.

Both sides need TLS 1.3 and a certificate signed by the configured CA. A certificate identifies a node by one of
these subject alternative names:

- the URI `spiffe://TRUST-DOMAIN/garbagetruck/CLUSTER-ID/NODE-ID`, with any trust domain that the CA signs;
- a DNS name that equals the node id.

Host names are not checked, because addresses change. The holder of a certificate for several nodes can act as any of
them, so each node should have its own.

Certificates are renewed on disk while nodes run. Each new connection uses the latest usable files, and open connections
are not affected.

This module does not deal with opening or admitting connections, which `connections` does.
"""

import ssl
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Never
from urllib.parse import unquote, urlsplit

import structlog

from garbagetruck.base.following import fingerprint_files
from garbagetruck.base.reading import check_pem_file

_SPIFFE_PARTS = 3
_INVALID_PURPOSE = 26
"""OpenSSL's error code for a certificate that may not be used for this purpose (X509_V_ERR_INVALID_PURPOSE)."""
_NOT_YET_VALID = 9
"""OpenSSL's error code for a certificate that is not valid yet (X509_V_ERR_CERT_NOT_YET_VALID)."""
_ROUNDS = 2
"""The number of times that each side must run `do_handshake` to complete a TLS 1.3 handshake."""
_PRODUCT = "garbagetruck"

_log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """The paths of the PEM files for TLS: this node's certificate chain, its key, and the CAs that it trusts."""

    certificate: Path
    key: Path
    authority: Path
    client: tuple[Path, Path] | None = None
    """An optional separate (certificate, key) pair, which is used for outgoing connections."""


@dataclass(frozen=True, slots=True)
class PeerNames:
    """The subject alternative names of a certificate that can identify a node."""

    uris: frozenset[str]
    dns: frozenset[str]

    def matches_node(self, *, cluster_id: str, node_id: str) -> bool:
        """Return True if one of the certificate's names identifies the node `node_id` of the cluster `cluster_id`."""
        return node_id in self.dns or any(_parse_spiffe_id(uri) == (cluster_id, node_id) for uri in self.uris)


def get_peer_names(secured: ssl.SSLObject | None) -> PeerNames | None:
    """Return the subject alternative names in the peer's verified certificate, or None on a connection without TLS."""
    if secured is None:
        return None
    certificate: Mapping[str, Any] = secured.getpeercert() or {}
    names: tuple[tuple[str, str], ...] = certificate.get("subjectAltName", ())
    return PeerNames(
        uris=frozenset(name for kind, name in names if kind == "URI"),
        dns=frozenset(name for kind, name in names if kind == "DNS"),
    )


@dataclass(frozen=True, slots=True)
class TlsContexts:
    """The SSL contexts for outgoing (`client`) and incoming (`server`) connections."""

    client: ssl.SSLContext
    server: ssl.SSLContext


def load(files: TlsFiles) -> TlsContexts:
    """Build the SSL contexts from the PEM files. Raises OSError, whose message names the file that is unusable."""
    return TlsContexts(_build_context(files, ssl.PROTOCOL_TLS_CLIENT), _build_context(files, ssl.PROTOCOL_TLS_SERVER))


def run_test_handshake(contexts: TlsContexts) -> tuple[PeerNames | None, PeerNames | None]:
    """Run an in-memory handshake between the two contexts, and return the names in the server and client certificates.

    Raises `ssl.SSLError` if a peer with the same CAs would reject either certificate.
    """
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    client = contexts.client.wrap_bio(to_client, to_server)
    server = contexts.server.wrap_bio(to_server, to_client, server_side=True)
    for _ in range(_ROUNDS):
        for side in (client, server):
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
    return get_peer_names(client), get_peer_names(server)


def _validate_contexts(contexts: TlsContexts) -> TlsContexts:
    """Return `contexts` after a test handshake. Raise `OSError` if peers would reject the certificate.

    A certificate that is not valid yet is accepted, because it soon will be.
    """
    try:
        run_test_handshake(contexts)
    except ssl.SSLError as error:
        if getattr(error, "verify_code", 0) != _NOT_YET_VALID:
            raise OSError(f"no peer would accept the certificate: {describe_handshake_error(error)}") from error
    return contexts


class Credentials:
    """Provides the SSL contexts, and reloads them when the PEM files change.

    The constructor raises OSError if the files are unusable. A reload never raises, and blocks for about a millisecond.
    Use this object only on the thread of its event loop.
    """

    def __init__(self, files: TlsFiles) -> None:
        self._files = files
        self._paths = (files.certificate, files.key, files.authority, *(files.client or ()))
        self._version = fingerprint_files(self._paths)
        self._contexts = load(files)

    def contexts(self) -> TlsContexts:
        """Return the SSL contexts, after reloading them if the files have changed.

        Unusable files, for example in the middle of a renewal, are ignored until they change again.
        """
        if (version := fingerprint_files(self._paths)) != self._version:
            self._version = version
            try:
                self._contexts = _validate_contexts(load(self._files))
            except OSError as error:
                _log.warning("tls_files_not_taken", reason=str(error), going_on_with="the previous TLS files")
            else:
                _log.info("tls_files_taken", certificate=str(self._files.certificate))
        return self._contexts


def _build_context(files: TlsFiles, protocol: int) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # an intermediate CA is trusted without its root
    context.options |= ssl.OP_NO_RENEGOTIATION
    certificate = files.certificate
    key = files.key
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0  # no session resumption, which would skip the check of the peer's certificate
    elif files.client is not None:
        certificate, key = files.client
    try:
        context.load_cert_chain(check_pem_file(certificate), check_pem_file(key), _refuse_passphrase)
    except OSError as error:
        raise OSError(f"TLS certificate {certificate} with key {key}: {error}") from error
    try:
        context.load_verify_locations(check_pem_file(files.authority))
    except OSError as error:
        raise OSError(f"TLS authority {files.authority}: {error}") from error
    return context


def _refuse_passphrase() -> Never:
    """Raise OSError for an encrypted key. Without this callback, OpenSSL would prompt on the terminal and block."""
    raise OSError("the key has a passphrase; remove it with `openssl pkey -in KEY -out NEW_KEY`")


def describe_handshake_error(error: ssl.SSLError) -> str:
    """Return a human-readable reason for a failed TLS handshake."""
    if not isinstance(error, ssl.SSLCertVerificationError):
        return error.reason or str(error)
    if error.verify_code == _INVALID_PURPOSE:
        return (
            "nodes call each other, so each needs the extended key usages serverAuth and clientAuth;"
            " raft.tls_client_certificate can supply the second"
        )
    return error.verify_message


def trusts_any_ca_of(authorities: Path, others: Path) -> bool:
    """Return True if a CA in the file `authorities` is also in the file `others`, or has issued a CA in it.

    Raises OSError if either file is unusable.
    """
    ours, theirs = (ssl.create_default_context(cafile=check_pem_file(path)) for path in (authorities, others))
    subjects = [each["subject"] for each in ours.get_ca_certs()]
    issuers = [each["issuer"] for each in theirs.get_ca_certs() if each["issuer"] != each["subject"]]
    shared = {*ours.get_ca_certs(binary_form=True)} & {*theirs.get_ca_certs(binary_form=True)}
    return bool(shared) or any(each in subjects for each in issuers)


def _parse_spiffe_id(uri: str) -> tuple[str, str] | None:
    """Parse a GarbageTruck SPIFFE URI into (cluster id, node id). Return None for any other URI."""
    parts = urlsplit(uri)
    path = parts.path.removeprefix("/").split("/")
    if parts.scheme != "spiffe" or not parts.netloc or len(path) != _SPIFFE_PARTS or path[0] != _PRODUCT:
        return None
    if parts.query or parts.fragment:
        return None
    return unquote(path[1]), unquote(path[2])
