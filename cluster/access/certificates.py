"""The certificates of the API's TLS ports, and those that clients present.

`cryptography` is imported on first use, so that a node without TLS starts sooner.
"""

import time
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from garbagetruck.base.files import replace_file
from garbagetruck.base.reading import read_pem
from garbagetruck.cluster.access.grants import certificate_proofs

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


class ClientCertificate(NamedTuple):
    """What a client's certificate shows."""

    proofs: tuple[str, ...] = ()
    expires_ms: int = 0
    """When it or its authority expires."""
    connects_until_ms: int = 0
    """The same, unless one of the intermediate authorities that it came with expires sooner."""
    authority_missing: bool = False
    """No authority in force is known to vouch for it."""


def load_certificates(tls: ApiTls) -> Certificates:
    """Read and check the files. Raises `OSError` that names the one that cannot be used."""
    authority = read_pem(tls.client_authority) if tls.client_authority is not None else None
    return _checked(tls, read_pem(tls.certificate), read_pem(tls.key), authority)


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


def is_for_servers_now(chain: bytes) -> bool:
    """Whether its dates and its purpose let a browser accept it."""
    from cryptography import x509

    try:
        leaf, now_ms = x509.load_pem_x509_certificate(chain), time.time_ns() // 1_000_000
        usages = [each.value for each in leaf.extensions if isinstance(each.value, x509.ExtendedKeyUsage)]
        in_date = all(begins_ms <= now_ms < ends_ms for begins_ms, ends_ms in _validity_ms(chain))
    except (ValueError, x509.InvalidVersion, x509.DuplicateExtension, x509.UnsupportedGeneralNameType):
        return False
    return in_date and all(x509.oid.ExtendedKeyUsageOID.SERVER_AUTH in each for each in usages)


def follow_authorities(authorities: bytes, copy: Path) -> None:
    """Raise `OSError` unless one of the authorities in `copy` stays; then update the copy.

    A client that fails its handshake leaves no sign of life, so a wrong file would have its resources deleted (I12).
    """
    try:
        before = copy.read_bytes()
        if before == authorities:
            return
        continues = bool(signers(before) & signers(authorities))
    except (OSError, ValueError):
        continues = True
    if not continues:
        raise OSError(
            "api_tls.client_authority: it has none of the authorities that clients have used, so they could not renew;"
            f" keep the old one beside the new one, or delete {copy} to lock them out"
        )
    with suppress(OSError):  # a full disk stops no rotation; the next call tries again
        replace_file(copy, authorities)


@lru_cache(maxsize=2)
def signers(pem: bytes | None) -> frozenset[str]:
    """The name and key of each authority, which stay when it is renewed. Raises `ValueError`."""
    if not pem:
        return frozenset()
    from cryptography import x509

    return frozenset(
        f"{each.subject.rfc4514_string()} {x509.SubjectKeyIdentifier.from_public_key(each.public_key()).digest.hex()}"
        for each in x509.load_pem_x509_certificates(pem)
    )


def _issuer_expires_ms(chain: bytes, authorities: bytes) -> int:
    """When the last of the authorities expires that signed a certificate of the chain; 0 if none did."""
    from cryptography import exceptions, x509

    issued, ends = x509.load_pem_x509_certificates(chain), [0]
    for each, (_, end) in zip(x509.load_pem_x509_certificates(authorities), _validity_ms(authorities), strict=True):
        for certificate in issued:
            with suppress(ValueError, TypeError, exceptions.InvalidSignature, exceptions.UnsupportedAlgorithm):
                if certificate != each:
                    certificate.verify_directly_issued_by(each)
                ends.append(end)
    return max(ends)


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
def read_client(chain: bytes, authorities: bytes | None) -> ClientCertificate:
    """Read a verified client certificate, which its intermediate authorities may follow. No common name counts."""
    from cryptography import x509

    found = ClientCertificate()
    try:
        own_ms, issuer_ms = _validity_ms(chain)[0][1], _issuer_expires_ms(chain, authorities) if authorities else 0
        ends_ms = min(own_ms, issuer_ms or own_ms)
        found = ClientCertificate((), ends_ms, min(ends_ms, expires_ms(chain)), authority_missing=not issuer_ms)
        names = x509.load_pem_x509_certificate(chain).extensions.get_extension_for_class(x509.SubjectAlternativeName)
    except (ValueError, x509.ExtensionNotFound, x509.DuplicateExtension, x509.UnsupportedGeneralNameType):
        return found
    uris = names.value.get_values_for_type(x509.UniformResourceIdentifier)
    return found._replace(proofs=certificate_proofs(uris, names.value.get_values_for_type(x509.DNSName)))
