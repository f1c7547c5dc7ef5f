"""Loads and validates the certificates of the API's TLS ports, and parses the certificates that clients present.

An "authority" is a CA. `cryptography` is imported on first use, so that a node without TLS starts sooner.
"""

import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

lazy from cryptography import exceptions, x509
lazy from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key
lazy from cryptography.x509.oid import ExtendedKeyUsageOID

from garbagetruck.base.files import replace_file
from garbagetruck.base.reading import read_pem
from garbagetruck.cluster.access.chains import (
    Chain,
    build_chain,
    build_issuer_path,
    build_link,
    find_trusted_issuers,
    read_certificates,
)
from garbagetruck.cluster.access.expiry import Validity
from garbagetruck.cluster.access.grants import certificate_proofs
lazy from garbagetruck.cluster.access.handshake import CLIENT_REFUSED, find_handshake_error

CLIENTS_CACHED_MAX = 4_096
ISSUERS_CACHED_MAX = 64
HANDSHAKE_CACHE_S = 60
"""How long the result of a test handshake is cached.

After this time the handshake is tried again, because an earlier failure may have been due only to high load.
"""
OUT_OF_DATE = "has expired, or is not valid yet"


@dataclass(frozen=True, slots=True)
class ApiTls:
    """The settings of `[api_tls]`.

    There are two listen addresses, because gRPC either requires client certificates on a port or ignores them.
    """

    certificate: Path
    key: Path
    listen: str = ""
    certificates_listen: str = ""
    client_authority: Path | None = None

    @property
    def serves_api(self) -> bool:
        """True if the API has a TLS port. False if only the web console uses the certificate."""
        return bool(self.listen or self.certificates_listen)


@dataclass(frozen=True, slots=True)
class Certificates:
    """The validated contents of the certificate, key and CA files that `[api_tls]` names."""

    chain: bytes
    key: bytes = field(repr=False)
    client_authority: bytes | None
    served: Chain
    """The API's certificate and the CAs above it, which come from the certificate file and `client_authority`."""

    def explain_invalid_dates(self, tls: ApiTls, wall_ms: int) -> str:
        """Return an error message if a certificate is expired or not yet valid at `wall_ms`, or else "".

        Only certificates whose dates would prevent clients from connecting are reported.
        """
        if link := self.served.first_invalid_certificate(wall_ms):
            if link is self.served.links[0]:
                return f"api_tls.certificate: {tls.certificate} {OUT_OF_DATE}"
            path = tls.client_authority if link.is_trusted else tls.certificate
            return f'api_tls.certificate: its authority "{link.name}" in {path} {OUT_OF_DATE}'
        if tls.certificates_listen and not valid_authority_ids(self.client_authority, wall_ms):
            return f"api_tls.client_authority: {tls.client_authority} {OUT_OF_DATE}"
        return ""


class ClientCertificate(NamedTuple):
    """The identity and validity period that were read from a client's certificate."""

    proofs: tuple[str, ...] = ()
    """The certificate's URI and DNS names, in the form in which the grants file lists them."""
    expires_ms: int = 0
    """The earliest expiry in the certificate's chain."""
    authority_missing: bool = False
    """True if the certificate's chain does not lead to any CA that the node currently trusts."""
    validities: tuple[Validity, ...] = ()
    """The validity of each certificate in its chain."""


def load_certificates(tls: ApiTls) -> Certificates:
    """Read and validate the API's TLS files. Raise `OSError`, naming the file, if one is unusable."""
    authority = read_pem(tls.client_authority) if tls.client_authority is not None else None
    return _validate_tls_files(tls, read_pem(tls.certificate), read_pem(tls.key), authority)


@lru_cache(maxsize=1)
def _validate_tls_files(tls: ApiTls, chain: bytes, key: bytes, authority: bytes | None) -> Certificates:
    """Parse the contents of the TLS files, and check that the key matches and that clients could connect."""
    problem = f"api_tls.certificate: {tls.certificate} is not a certificate in PEM form"
    try:
        presented = read_certificates(chain)
        problem = f"api_tls.client_authority: {tls.client_authority} is not a certificate in PEM form"
        served = build_chain(presented, read_certificates(authority))
        parse_authorities(authority)  # This is called only to raise if the CA file is invalid.
        problem = f"api_tls.key: {tls.key} is not a private key in PEM form without a passphrase"
        key_matches = load_pem_private_key(key, None).public_key() == presented[0].public_key()
    except ValueError, TypeError, exceptions.UnsupportedAlgorithm:
        raise OSError(problem) from None
    if not key_matches:
        raise OSError(f"api_tls.key: {tls.key} is not the key of {tls.certificate}")
    found = Certificates(chain, key, authority, served)
    if tls.serves_api and (problem := _explain_unusable_certificate(found, int(time.monotonic() // HANDSHAKE_CACHE_S))):
        raise OSError(
            f"api_tls.certificate: no client could connect with {tls.certificate} ({problem}); use a certificate for"
            " servers, with a host name and an RSA, P-256 or P-384 key"
        )
    return found


@lru_cache(maxsize=1)
def _explain_unusable_certificate(found: Certificates, _period: int) -> str:
    """Return the reason why clients that trust the certificate could not connect, or "" if they could.

    The certificate's dates are ignored. `_period` is only part of the cache key, so that a cached result expires.
    """
    presented = read_certificates(found.chain)
    leaf = presented[0]
    path = build_issuer_path(presented, read_certificates(found.client_authority))
    hosts = [str(each.value) for each in leaf.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)]
    try:
        extensions = [each.value for each in leaf.extensions]
    except ValueError, x509.DuplicateExtension, x509.UnsupportedGeneralNameType:
        extensions = []
    for each in extensions:
        # The test handshake would miss a wrong key usage, because its client trusts this certificate directly.
        if isinstance(each, x509.ExtendedKeyUsage) and ExtendedKeyUsageOID.SERVER_AUTH not in each:
            return "it lacks the extended key usage serverAuth"
        if isinstance(each, x509.SubjectAlternativeName):
            addresses = map(str, each.get_values_for_type(x509.IPAddress))
            hosts = [*each.get_values_for_type(x509.DNSName), *addresses, *hosts]
    host = next(iter(hosts), "localhost").replace("*", "any")
    trusted = b"".join(each.public_bytes(Encoding.PEM) for each in path if each in presented)
    problem = find_handshake_error(found.chain, found.key, found.client_authority, host, trusted)
    if CLIENT_REFUSED in problem and found.served.first_invalid_certificate(time.time_ns() // 1_000_000):
        return ""
    return problem


def is_valid_server_certificate(chain: bytes) -> bool:
    """Return True if the certificate chain is currently valid, and its key usage allows server authentication."""
    try:
        leaf = x509.load_pem_x509_certificate(chain)
        now_ms = time.time_ns() // 1_000_000
        usages = [each.value for each in leaf.extensions if isinstance(each.value, x509.ExtendedKeyUsage)]
        in_date = not build_chain(read_certificates(chain), []).first_invalid_certificate(now_ms)
    except ValueError, x509.InvalidVersion, x509.DuplicateExtension, x509.UnsupportedGeneralNameType:
        return False
    return in_date and all(x509.oid.ExtendedKeyUsageOID.SERVER_AUTH in each for each in usages)


def update_saved_authorities(authorities: bytes, copy: Path) -> None:
    """Update the node's saved copy of the client CAs.

    Raise `OSError` if `require_overlap_with_saved_authorities` fails.
    """
    with suppress(OSError):
        if copy.read_bytes() == authorities:
            return
    require_overlap_with_saved_authorities(authorities, copy)
    with suppress(OSError):  # A full disk must not block a CA rotation. The next call retries the write.
        replace_file(copy, authorities)


def require_overlap_with_saved_authorities(authorities: bytes, copy: Path) -> None:
    """Raise `OSError` unless the new client CAs include at least one of the CAs that are saved in the file `copy`.

    The node never sees a client whose TLS handshake fails. A wrong CA file would therefore make all clients look dead,
    and their resources would be deleted (I12). The check passes if `copy` is missing or unreadable.
    """
    try:
        has_common_authority = bool(parse_authorities(copy.read_bytes()).keys() & parse_authorities(authorities).keys())
    except OSError, ValueError:
        has_common_authority = True
    if not has_common_authority:
        raise OSError(
            "api_tls.client_authority: the file has none of the authorities that clients have used, so they could not"
            f" renew their leases; keep the old CA in the file beside the new one, or delete {copy} to lock them out"
        )


@lru_cache(maxsize=4)
def parse_authorities(pem: bytes | None) -> Mapping[str, Chain]:
    """Return the chain of each CA in a PEM file. Raise `ValueError` if the file is invalid.

    The mapping's key combines a CA's name and public key, because neither changes when the CA is renewed. If a CA
    occurs twice, its first copy is used.
    """
    if not pem:
        return {}
    found: dict[str, Chain] = {}
    for each in (trusted := read_certificates(pem)):
        key = x509.SubjectKeyIdentifier.from_public_key(each.public_key()).digest.hex()
        found.setdefault(f"{each.subject.rfc4514_string()} {key}", build_chain([each], trusted))
    return found


def valid_authority_ids(pem: bytes | None, wall_ms: int) -> frozenset[str]:
    """Return the ids, as `parse_authorities` forms them, of the CAs whose whole chain is valid at `wall_ms`."""
    return frozenset(
        name for name, chain in parse_authorities(pem).items() if not chain.first_invalid_certificate(wall_ms)
    )


def strip_private_keys(pem: bytes) -> bytes:
    """Return only the certificates of a PEM file, without any private key.

    Raise `ValueError` if the file is invalid.
    """
    return b"".join(each.public_bytes(Encoding.PEM) for each in read_certificates(pem))


def read_validities(pem: bytes) -> list[Validity]:
    """Return the validity period of each certificate in a PEM file. Raise `ValueError` if the file is invalid."""
    return [build_link(each).validity for each in read_certificates(pem)]


@lru_cache(maxsize=ISSUERS_CACHED_MAX)
def issuer_validity(chain: bytes, authorities: bytes) -> Validity | None:
    """Return the validity period of the CA that issued the chain, or None if none of `authorities` did.

    If several CAs did, use the CA that expires last. Raise `ValueError` if either PEM file is invalid.
    """
    issuers = find_trusted_issuers(read_certificates(chain), read_certificates(authorities))
    return max((build_link(each).validity for each in issuers), default=None)


@lru_cache(maxsize=CLIENTS_CACHED_MAX)
def parse_client_certificate(chain: bytes, authorities: bytes | None) -> ClientCertificate:
    """Parse a client certificate that gRPC has already verified. Intermediate CAs may follow it in `chain`.

    Only subject alternative names identify the client. The common name is ignored.
    """
    found = ClientCertificate()
    try:
        presented = read_certificates(chain)
        path = build_chain(presented, read_certificates(authorities))
        found = ClientCertificate(
            (), path.expires_ms, authority_missing=not path.links[-1].is_trusted, validities=path.validities
        )
        names = presented[0].extensions.get_extension_for_class(x509.SubjectAlternativeName)
    except ValueError, x509.ExtensionNotFound, x509.DuplicateExtension, x509.UnsupportedGeneralNameType:
        return found
    uris = names.value.get_values_for_type(x509.UniformResourceIdentifier)
    return found._replace(proofs=certificate_proofs(uris, names.value.get_values_for_type(x509.DNSName)))
