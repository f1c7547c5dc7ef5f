"""The certificates of the API's TLS ports, and those that clients present.

`cryptography` is imported on first use, so that a node without TLS starts sooner.
"""

import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from garbagetruck.base.files import replace_file
from garbagetruck.base.reading import read_pem
from garbagetruck.cluster.access.chains import Chain, chain_of, issuers_among, link_of, path_of, read_certificates
from garbagetruck.cluster.access.expiry import Validity
from garbagetruck.cluster.access.grants import certificate_proofs

CLIENTS_CACHED_MAX = 4_096
ISSUERS_CACHED_MAX = 64
HANDSHAKE_AGAIN_S = 60
"""How often a failed handshake is tried again. The machine may have been too busy."""
OUT_OF_DATE = "has expired, or is not valid yet"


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
    """The checked content of those files."""

    chain: bytes
    key: bytes = field(repr=False)
    client_authority: bytes | None
    served: Chain
    """The API's certificate with its authorities, from its own file and from `client_authority`."""

    def why_invalid(self, tls: ApiTls, wall_ms: int) -> str:
        """Which setting's dates keep clients from connecting at that time; empty if they can."""
        if link := self.served.invalid_at(wall_ms):
            if link is self.served.links[0]:
                return f"api_tls.certificate: {tls.certificate} {OUT_OF_DATE}"
            path = tls.client_authority if link.is_trusted else tls.certificate
            return f'api_tls.certificate: its authority "{link.name}" in {path} {OUT_OF_DATE}'
        if tls.certificates_listen and not valid_signers(self.client_authority, wall_ms):
            return f"api_tls.client_authority: {tls.client_authority} {OUT_OF_DATE}"
        return ""


class ClientCertificate(NamedTuple):
    """What a client's certificate shows."""

    proofs: tuple[str, ...] = ()
    expires_ms: int = 0
    """The earliest expiry in the certificate's chain."""
    authority_missing: bool = False
    """No authority in force is known to vouch for it."""
    validities: tuple[Validity, ...] = ()
    """The validity of each certificate in its chain."""


def load_certificates(tls: ApiTls) -> Certificates:
    """Read and check the files. Raises `OSError` that names the one that cannot be used."""
    authority = read_pem(tls.client_authority) if tls.client_authority is not None else None
    return _checked(tls, read_pem(tls.certificate), read_pem(tls.key), authority)


@lru_cache(maxsize=1)
def _checked(tls: ApiTls, chain: bytes, key: bytes, authority: bytes | None) -> Certificates:
    from cryptography import exceptions
    from cryptography.hazmat.primitives.serialization import load_pem_private_key

    problem = f"api_tls.certificate: {tls.certificate} is not a certificate in PEM form"
    try:
        shown = read_certificates(chain)
        problem = f"api_tls.client_authority: {tls.client_authority} is not a certificate in PEM form"
        served = chain_of(shown, read_certificates(authority))
        signers(authority)  # for its errors
        problem = f"api_tls.key: {tls.key} is not a private key in PEM form without a passphrase"
        fits = load_pem_private_key(key, None).public_key() == shown[0].public_key()
    except (ValueError, TypeError, exceptions.UnsupportedAlgorithm):
        raise OSError(problem) from None
    if not fits:
        raise OSError(f"api_tls.key: {tls.key} is not the key of {tls.certificate}")
    found = Certificates(chain, key, authority, served)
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
    from cryptography.hazmat.primitives.serialization import Encoding
    from cryptography.x509.oid import ExtendedKeyUsageOID

    from garbagetruck.cluster.access.handshake import CLIENT_REFUSED, why_handshake_fails

    shown = read_certificates(found.chain)
    leaf = shown[0]
    path = path_of(shown, read_certificates(found.client_authority))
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
    trusted = b"".join(each.public_bytes(Encoding.PEM) for each in path if each in shown)
    problem = why_handshake_fails(found.chain, found.key, found.client_authority, host, trusted)
    return "" if CLIENT_REFUSED in problem and found.served.invalid_at(time.time_ns() // 1_000_000) else problem


def is_for_servers_now(chain: bytes) -> bool:
    """Whether its dates and its purpose let a browser accept it."""
    from cryptography import x509

    try:
        leaf, now_ms = x509.load_pem_x509_certificate(chain), time.time_ns() // 1_000_000
        usages = [each.value for each in leaf.extensions if isinstance(each.value, x509.ExtendedKeyUsage)]
        in_date = not chain_of(read_certificates(chain), []).invalid_at(now_ms)
    except (ValueError, x509.InvalidVersion, x509.DuplicateExtension, x509.UnsupportedGeneralNameType):
        return False
    return in_date and all(x509.oid.ExtendedKeyUsageOID.SERVER_AUTH in each for each in usages)


def follow_authorities(authorities: bytes, copy: Path) -> None:
    """Update the copy of the clients' authorities. Raises `OSError` as `check_authority_stays` does."""
    with suppress(OSError):
        if copy.read_bytes() == authorities:
            return
    check_authority_stays(authorities, copy)
    with suppress(OSError):  # a full disk stops no rotation; the next call tries again
        replace_file(copy, authorities)


def check_authority_stays(authorities: bytes, copy: Path) -> None:
    """Raise `OSError` unless one of the authorities in `copy` stays.

    A client that fails its handshake leaves no sign of life, so a wrong file would have its resources deleted (I12).
    """
    try:
        continues = bool(signers(copy.read_bytes()).keys() & signers(authorities).keys())
    except (OSError, ValueError):
        continues = True
    if not continues:
        raise OSError(
            "api_tls.client_authority: it has none of the authorities that clients have used, so they could not renew;"
            f" keep the old one beside the new one, or delete {copy} to lock them out"
        )


@lru_cache(maxsize=4)
def signers(pem: bytes | None) -> Mapping[str, Chain]:
    """The authorities by name and key, which stay when one is renewed. Its first copy counts. Raises `ValueError`."""
    if not pem:
        return {}
    from cryptography import x509

    found: dict[str, Chain] = {}
    for each in (trusted := read_certificates(pem)):
        key = x509.SubjectKeyIdentifier.from_public_key(each.public_key()).digest.hex()
        found.setdefault(f"{each.subject.rfc4514_string()} {key}", chain_of([each], trusted))
    return found


def valid_signers(pem: bytes | None, wall_ms: int) -> frozenset[str]:
    """Those of `signers` whose clients can connect at that time."""
    return frozenset(name for name, chain in signers(pem).items() if not chain.invalid_at(wall_ms))


def without_keys(pem: bytes) -> bytes:
    """Only the certificates of a file, which may also hold a private key. Raises `ValueError`."""
    from cryptography.hazmat.primitives.serialization import Encoding

    return b"".join(each.public_bytes(Encoding.PEM) for each in read_certificates(pem))


def validities_of(pem: bytes) -> list[Validity]:
    """The validity of each of these certificates. Raises `ValueError`."""
    return [link_of(each).validity for each in read_certificates(pem)]


@lru_cache(maxsize=ISSUERS_CACHED_MAX)
def issuer_validity(chain: bytes, authorities: bytes) -> Validity | None:
    """The validity of the longest-lasting CA that vouches for the chain; None if none does. Raises `ValueError`."""
    issuers = issuers_among(read_certificates(chain), read_certificates(authorities))
    return max((link_of(each).validity for each in issuers), default=None)


@lru_cache(maxsize=CLIENTS_CACHED_MAX)
def read_client(chain: bytes, authorities: bytes | None) -> ClientCertificate:
    """Read a verified client certificate, which its intermediate authorities may follow. No common name counts."""
    from cryptography import x509

    found = ClientCertificate()
    try:
        shown = read_certificates(chain)
        path = chain_of(shown, read_certificates(authorities))
        found = ClientCertificate(
            (), path.expires_ms, authority_missing=not path.links[-1].is_trusted, validities=path.validities
        )
        names = shown[0].extensions.get_extension_for_class(x509.SubjectAlternativeName)
    except (ValueError, x509.ExtensionNotFound, x509.DuplicateExtension, x509.UnsupportedGeneralNameType):
        return found
    uris = names.value.get_values_for_type(x509.UniformResourceIdentifier)
    return found._replace(proofs=certificate_proofs(uris, names.value.get_values_for_type(x509.DNSName)))
