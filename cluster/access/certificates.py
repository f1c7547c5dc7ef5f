"""The certificates of the API's TLS ports, and those that clients present.

`cryptography` is imported on first use, so that a node without TLS starts sooner.
"""

import time
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path

from garbagetruck.cluster.access.grants import certificate_proofs
from garbagetruck.files import replace_file

CLIENTS_CACHED_MAX = 4_096
HANDSHAKE_AGAIN_S = 60
"""How often a failed handshake is tried again. The machine may have been too busy."""


@dataclass(frozen=True, slots=True)
class ApiTls:
    """The settings of `[api_tls]`. gRPC either requires client certificates on a port or ignores them."""

    certificate: Path
    key: Path
    listen: str = ""
    certificates_listen: str = ""
    client_authority: Path | None = None

    @property
    def serves_api(self) -> bool:
        """False if only the console uses the certificate."""
        return bool(self.listen or self.certificates_listen)


@dataclass(frozen=True, slots=True)
class Certificates:
    """The checked content of those files. Times are milliseconds since 1970."""

    chain: bytes
    key: bytes = field(repr=False)
    client_authority: bytes | None
    begins_ms: int
    expires_ms: int
    authority_expires_ms: int
    """Of the client authority that lasts longest; 0 without one."""

    def valid_at(self, wall_ms: int) -> bool:
        return self.begins_ms <= wall_ms < self.expires_ms


def load_certificates(tls: ApiTls) -> Certificates:
    """Read and check the files. Raises `OSError` that names the one that cannot be used."""
    authority = tls.client_authority.read_bytes() if tls.client_authority is not None else None
    return _checked(tls, tls.certificate.read_bytes(), tls.key.read_bytes(), authority)


@lru_cache(maxsize=1)
def _checked(tls: ApiTls, chain: bytes, key: bytes, authority: bytes | None) -> Certificates:
    from cryptography import exceptions, x509
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    problem = f"api_tls.certificate: {tls.certificate} is not a certificate in PEM form"
    try:
        begins, ends = zip(*_validity_ms(chain), strict=True)
        problem = f"api_tls.client_authority: {tls.client_authority} is not a certificate in PEM form"
        authority_ms = 0 if authority is None else max(end for _, end in _validity_ms(authority))
        problem = f"api_tls.key: {tls.key} is not a private key in PEM form without a passphrase"
        fits = load_pem_private_key(key, None).public_key() == x509.load_pem_x509_certificate(chain).public_key()
    except (ValueError, TypeError, exceptions.UnsupportedAlgorithm):
        raise OSError(problem) from None
    if not fits:
        raise OSError(f"api_tls.key: {tls.key} is not the key of {tls.certificate}")
    found = Certificates(chain, key, authority, max(begins), min(ends), authority_ms)
    if tls.serves_api and (problem := _why_unusable(found, int(time.monotonic() // HANDSHAKE_AGAIN_S))):
        raise OSError(
            f"api_tls.certificate: no client could connect with {tls.certificate} ({problem}); use a certificate for"
            " servers, with a host name and an RSA, P-256 or P-384 key"
        )
    return found


@lru_cache(maxsize=1)
def _why_unusable(found: Certificates, _period: int) -> str:
    """Why clients that trust the certificate could not connect, apart from its dates; empty if they could."""
    from cryptography import x509
    from cryptography.x509.oid import ExtendedKeyUsageOID

    from garbagetruck.cluster.access.handshake import CLIENT_REFUSED, why_handshake_fails

    leaf = x509.load_pem_x509_certificate(found.chain)
    hosts = [str(each.value) for each in leaf.subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)]
    try:
        extensions = [each.value for each in leaf.extensions]
    except (ValueError, x509.DuplicateExtension, x509.UnsupportedGeneralNameType):
        extensions = []
    for each in extensions:
        # The handshake cannot show this: its client trusts the certificate itself, and so does not check the purpose.
        if isinstance(each, x509.ExtendedKeyUsage) and ExtendedKeyUsageOID.SERVER_AUTH not in each:
            return "it lacks the extended key usage serverAuth"
        if isinstance(each, x509.SubjectAlternativeName):
            addresses = map(str, each.get_values_for_type(x509.IPAddress))
            hosts = [*each.get_values_for_type(x509.DNSName), *addresses, *hosts]
    host = next(iter(hosts), "localhost").replace("*", "any")
    problem = why_handshake_fails(found.chain, found.key, found.client_authority, host)
    return "" if CLIENT_REFUSED in problem and not found.valid_at(time.time_ns() // 1_000_000) else problem


def follow_authorities(authorities: bytes, copy: Path) -> None:
    """Raise `OSError` unless one of the authorities in `copy` stays; then update the copy.

    A client that fails its handshake leaves no sign of life, so a wrong file would have its resources deleted (I12).
    """
    try:
        before = copy.read_bytes()
        if before == authorities:
            return
        continues = bool(_signers(before) & _signers(authorities))
    except (OSError, ValueError):
        continues = True
    if not continues:
        raise OSError(
            "api_tls.client_authority: it has none of the authorities that clients have used, so they could not renew;"
            f" keep the old one beside the new one, or delete {copy} to lock them out"
        )
    with suppress(OSError):  # a full disk stops no rotation; the next call tries again
        replace_file(copy, authorities)


def _signers(pem: bytes) -> set[tuple[object, bytes]]:
    """The name and key of each authority, which stay when it is renewed."""
    from cryptography import x509

    found = x509.load_pem_x509_certificates(pem)
    return {(each.subject, x509.SubjectKeyIdentifier.from_public_key(each.public_key()).digest) for each in found}


def _issuer_expires_ms(pem: bytes, authorities: bytes) -> int:
    """When the authority that signed a certificate expires; if none did so directly, when the last one does."""
    from cryptography import exceptions, x509

    issued, ends, of_issuers = x509.load_pem_x509_certificate(pem), [end for _, end in _validity_ms(authorities)], []
    for each, end in zip(x509.load_pem_x509_certificates(authorities), ends, strict=True):
        with suppress(ValueError, TypeError, exceptions.InvalidSignature, exceptions.UnsupportedAlgorithm):
            issued.verify_directly_issued_by(each)
            of_issuers.append(end)
    return max(of_issuers or ends)


def expires_ms(pem: bytes) -> int:
    """When the first of these certificates expires. Raises `ValueError`."""
    return min(end for _, end in _validity_ms(pem))


def _validity_ms(pem: bytes) -> list[tuple[int, int]]:
    from cryptography import x509

    try:
        found = x509.load_pem_x509_certificates(pem)
    except x509.InvalidVersion as error:
        raise ValueError(error) from error
    return [
        (int(each.not_valid_before_utc.timestamp() * 1_000), int(each.not_valid_after_utc.timestamp() * 1_000))
        for each in found
    ]


@lru_cache(maxsize=CLIENTS_CACHED_MAX)
def read_client(pem: bytes, authorities: bytes | None) -> tuple[tuple[str, ...], int]:
    """The proofs in a verified client certificate, and when it or its authority expires. No common name counts."""
    from cryptography import x509

    ends_ms = 0
    try:
        ends_ms = expires_ms(pem)
        if authorities:
            ends_ms = min(ends_ms, _issuer_expires_ms(pem, authorities))
        names = x509.load_pem_x509_certificate(pem).extensions.get_extension_for_class(x509.SubjectAlternativeName)
    except (ValueError, x509.ExtensionNotFound, x509.DuplicateExtension, x509.UnsupportedGeneralNameType):
        return (), ends_ms
    uris = names.value.get_values_for_type(x509.UniformResourceIdentifier)
    return certificate_proofs(uris, names.value.get_values_for_type(x509.DNSName)), ends_ms
