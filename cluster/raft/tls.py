"""Mutual TLS between nodes, and the identity that a certificate proves.

Both sides need TLS 1.3 and a certificate signed by the configured authority. A certificate identifies a node by one of
these subject alternative names:

- the URI `spiffe://TRUST-DOMAIN/garbagetruck/CLUSTER-ID/NODE-ID`, with any trust domain that the authority signs;
- a DNS name that equals the node id.

Host names are not checked, because addresses change. The holder of a certificate for several nodes can act as any of
them, so each node should have its own.

Certificates are renewed on disk while nodes run. Each new connection uses the current files, and open connections are
not affected.

Must not know: connections.
"""

import ssl
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Never
from urllib.parse import unquote, urlsplit

import structlog

from garbagetruck.base.following import version_of
from garbagetruck.base.reading import pem_path

_SPIFFE_PARTS = 3
_INVALID_PURPOSE = 26
"""OpenSSL's X509_V_ERR_INVALID_PURPOSE."""
_NOT_YET_VALID = 9
"""OpenSSL's X509_V_ERR_CERT_NOT_YET_VALID."""
_ROUNDS = 2
"""The rounds of a TLS 1.3 handshake."""
_PRODUCT = "garbagetruck"

_log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """PEM files: this node's certificate (with its chain) and key, and the authorities that sign its peers'."""

    certificate: Path
    key: Path
    authority: Path
    client: tuple[Path, Path] | None = None
    """Another certificate and key for outgoing connections."""


@dataclass(frozen=True, slots=True)
class PeerNames:
    """The names in a certificate that can identify a node."""

    uris: frozenset[str]
    dns: frozenset[str]

    def speak_for(self, *, cluster_id: str, node_id: str) -> bool:
        """Whether the holder is that node of that cluster."""
        return node_id in self.dns or any(_node_of(uri) == (cluster_id, node_id) for uri in self.uris)


def names_of(secured: ssl.SSLObject | None) -> PeerNames | None:
    """The names in the peer's verified certificate; None without TLS."""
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
    """The contexts for outgoing and incoming connections."""

    client: ssl.SSLContext
    server: ssl.SSLContext


def load(files: TlsFiles) -> TlsContexts:
    """Read the files. Raises OSError (ssl.SSLError among them) that names the one that cannot be used."""
    return TlsContexts(_context(files, ssl.PROTOCOL_TLS_CLIENT), _context(files, ssl.PROTOCOL_TLS_SERVER))


def names_shown(contexts: TlsContexts) -> tuple[PeerNames | None, PeerNames | None]:
    """The names that a peer reads when it calls, and when it is called. Raises `ssl.SSLError` where it would refuse."""
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    client = contexts.client.wrap_bio(to_client, to_server)
    server = contexts.server.wrap_bio(to_server, to_client, server_side=True)
    for _ in range(_ROUNDS):
        for side in (client, server):
            with suppress(ssl.SSLWantReadError):
                side.do_handshake()
    return names_of(client), names_of(server)


def _proven(contexts: TlsContexts) -> TlsContexts:
    """Raises `OSError` if peers would refuse the certificate. One that is not valid yet soon will be, and passes."""
    try:
        names_shown(contexts)
    except ssl.SSLError as error:
        if getattr(error, "verify_code", 0) != _NOT_YET_VALID:
            raise OSError(f"no peer would accept the certificate: {explain(error)}") from error
    return contexts


class Credentials:
    """Keeps the contexts in step with `files`. Only the constructor raises, as `load` does.

    Reloading blocks for about a millisecond. Threads: that of its loop only.
    """

    def __init__(self, files: TlsFiles) -> None:
        self._files = files
        self._paths = (files.certificate, files.key, files.authority, *(files.client or ()))
        self._version = version_of(self._paths)
        self._contexts = load(files)

    def contexts(self) -> TlsContexts:
        """The current contexts. Unusable files, as in the middle of a renewal, are ignored until they change again."""
        if (version := version_of(self._paths)) != self._version:
            self._version = version
            try:
                self._contexts = _proven(load(self._files))
            except OSError as error:
                _log.warning("tls_files_not_taken", reason=str(error), going_on_with="those that were read before")
            else:
                _log.info("tls_files_taken", certificate=str(self._files.certificate))
        return self._contexts


def _context(files: TlsFiles, protocol: int) -> ssl.SSLContext:
    context = ssl.SSLContext(protocol)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN  # an issuing authority is enough, without its root
    context.options |= ssl.OP_NO_RENEGOTIATION
    certificate = files.certificate
    key = files.key
    if protocol == ssl.PROTOCOL_TLS_SERVER:
        context.num_tickets = 0  # a resumed session would not show its certificate anew
    elif files.client is not None:
        certificate, key = files.client
    try:
        with pem_path(certificate) as chain, pem_path(key) as private:
            context.load_cert_chain(chain, private, _refuse_passphrase)
    except OSError as error:
        raise OSError(f"TLS certificate {certificate} with key {key}: {error}") from error
    try:
        with pem_path(files.authority) as authority:
            context.load_verify_locations(authority)
    except OSError as error:
        raise OSError(f"TLS authority {files.authority}: {error}") from error
    return context


def _refuse_passphrase() -> Never:
    """Without this callback, OpenSSL would ask on the terminal and block the loop."""
    raise OSError("the key has a passphrase; remove it with `openssl pkey -in KEY -out NEW_KEY`")


def explain(error: ssl.SSLError) -> str:
    """Why a handshake failed."""
    if not isinstance(error, ssl.SSLCertVerificationError):
        return error.reason or str(error)
    if error.verify_code == _INVALID_PURPOSE:
        return (
            "nodes call each other, so each needs the extended key usages serverAuth and clientAuth;"
            " raft.tls_client_certificate can supply the second"
        )
    return error.verify_message


def vouches_for(authorities: Path, others: Path) -> bool:
    """Whether one of the `authorities` is among the `others`, or has issued one of them. Raises OSError."""
    with pem_path(authorities) as first, pem_path(others) as second:
        ours, theirs = (ssl.create_default_context(cafile=path) for path in (first, second))
    subjects = [each["subject"] for each in ours.get_ca_certs()]
    issuers = [each["issuer"] for each in theirs.get_ca_certs() if each["issuer"] != each["subject"]]
    shared = {*ours.get_ca_certs(binary_form=True)} & {*theirs.get_ca_certs(binary_form=True)}
    return bool(shared) or any(each in subjects for each in issuers)


def _node_of(uri: str) -> tuple[str, str] | None:
    """(cluster id, node id) of a SPIFFE id of ours."""
    parts = urlsplit(uri)
    path = parts.path.removeprefix("/").split("/")
    if parts.scheme != "spiffe" or not parts.netloc or len(path) != _SPIFFE_PARTS or path[0] != _PRODUCT:
        return None
    if parts.query or parts.fragment:
        return None
    return unquote(path[1]), unquote(path[2])
