"""Issues and renews certificates, for development and small deployments.

There are two CAs. `ca` signs the certificates of nodes, which identify each other by the URI
`spiffe://TRUST-DOMAIN/garbagetruck/CLUSTER-ID/NODE-ID`. `api-ca` signs the certificates of the API and of clients, so
that a client cannot impersonate a node. Key files are readable only by their owner, and are never overwritten.
"""

import datetime as dt
import ipaddress
import os
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from garbagetruck.base.files import PRIVATE, create_file, open_replacement_file, path_exists
from garbagetruck.base.reading import read_pem

TRUST_DOMAIN = "garbagetruck.local"
NODE_AUTHORITY = "ca"
API_AUTHORITY = "api-ca"
AUTHORITY_DAYS = 3_650
_LOOPBACK = ("localhost", "127.0.0.1", "::1")
_SERVER = ExtendedKeyUsageOID.SERVER_AUTH
_CLIENT = ExtendedKeyUsageOID.CLIENT_AUTH
_CLOCK_SKEW = dt.timedelta(hours=1)
"""How far the start of a certificate's validity is backdated, because the clocks of machines differ."""


@dataclass(frozen=True, slots=True)
class Signed:
    """A certificate and its private key."""

    certificate: x509.Certificate
    key: ec.EllipticCurvePrivateKey


def make_authority(cluster_id: str, *, now: dt.datetime, days: int) -> Signed:
    """Create a self-signed CA."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"garbagetruck {cluster_id} authority"[:64])])
    certificate = (
        _certificate_builder(name, name, key.public_key(), now, days)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_build_key_usage_extension(signs_certificates=True), critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
        .sign(key, hashes.SHA256())
    )
    return Signed(certificate, key)


def make_node(authority: Signed, *, cluster_id: str, node_id: str, now: dt.datetime, days: int) -> Signed:
    """Make a node's certificate, for both client and server authentication."""
    uri = x509.UniformResourceIdentifier(f"spiffe://{TRUST_DOMAIN}/garbagetruck/{cluster_id}/{node_id}")
    return _issue_certificate(authority, node_id, [uri], [_SERVER, _CLIENT], now=now, days=days)


def make_api(authority: Signed, hosts: Sequence[str], *, now: dt.datetime, days: int) -> Signed:
    """Make a certificate for the API at these hosts and on loopback."""
    names: list[x509.GeneralName] = []
    for host in dict.fromkeys((*hosts, *_LOOPBACK)):
        try:
            names.append(x509.IPAddress(ipaddress.ip_address(host)))
        except ValueError:
            names.append(x509.DNSName(host))
    return _issue_certificate(authority, hosts[0], names, [_SERVER], now=now, days=days)


def make_client_certificate(authority: Signed, name: str, *, now: dt.datetime, days: int) -> Signed:
    return _issue_certificate(
        authority, name, [x509.UniformResourceIdentifier(client_certificate_uri(name))], [_CLIENT], now=now, days=days
    )


def client_certificate_uri(name: str) -> str:
    """Return the URI in this client's certificate, which is also the entry that a grant lists in `proofs`."""
    return f"spiffe://{TRUST_DOMAIN}/clients/{name}"


def _issue_certificate(
    authority: Signed,
    common_name: str,
    names: Sequence[x509.GeneralName],
    usages: Sequence[x509.ObjectIdentifier],
    *,
    now: dt.datetime,
    days: int,
) -> Signed:
    """Generate a key, and issue a leaf certificate for it that is signed by `authority`."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name[:64])])
    signer = authority.key.public_key()
    certificate = (
        _certificate_builder(name, authority.certificate.subject, key.public_key(), now, days)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_build_key_usage_extension(signs_certificates=False), critical=True)
        .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        .add_extension(x509.SubjectAlternativeName(names), critical=False)
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(signer), critical=False)
        .sign(authority.key, hashes.SHA256())
    )
    return Signed(certificate, key)


def ensure_authority(folder: Path, name: str, cluster_id: str, now: dt.datetime) -> Signed:
    """Return the CA `name` from the folder, and create it first if it is missing. Raises OSError, ValueError."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not any(path_exists(folder / f"{name}.{suffix}") for suffix in ("pem", "key")):
        write(folder, name, new_authority(name, cluster_id, now))
    return read(folder, name)


def new_authority(name: str, cluster_id: str, now: dt.datetime) -> Signed:
    return make_authority(cluster_id if name == NODE_AUTHORITY else f"API {cluster_id}", now=now, days=AUTHORITY_DAYS)


def ensure_loopback_certificates(folder: Path, clients: Sequence[str] = ()) -> None:
    """Create any missing certificates for an API on loopback and for the named clients. Raises OSError, ValueError."""
    now = dt.datetime.now(dt.UTC)
    authority = ensure_authority(folder, API_AUTHORITY, "local", now)
    wanted = {
        f"client-{name}": make_client_certificate(authority, name, now=now, days=AUTHORITY_DAYS) for name in clients
    }
    wanted["api-localhost"] = make_api(authority, _LOOPBACK, now=now, days=AUTHORITY_DAYS)
    for name, signed in wanted.items():
        if not path_exists(folder / f"{name}.pem"):
            write(folder, name, signed)


def renew(folder: Path, name: str, *, now: dt.datetime, days: int) -> dt.datetime:
    """Renew the certificate `NAME.pem`, and return when it or its CA expires. Raises OSError, ValueError.

    The file is replaced atomically. The key and the names do not change, so a concurrent reader never finds a
    certificate and a key that do not match.
    """
    path = folder / f"{name}.pem"
    old = read_certificate(path)
    authority = _find_issuer(folder, old)
    if authority is None:
        raise ValueError(
            f"no authority in {folder} has signed {path.name}; specify only certificates that `tls init` created"
        )
    builder = _certificate_builder(old.subject, old.issuer, old.public_key(), now, days)
    for extension in old.extensions:
        builder = builder.add_extension(extension.value, extension.critical)
    new = builder.sign(authority.key, hashes.SHA256())
    with open_replacement_file(path) as file:
        os.fchmod(file.fileno(), path.stat().st_mode)
        file.write(new.public_bytes(serialization.Encoding.PEM))
    signer = new if old == authority.certificate else authority.certificate
    return min(new.not_valid_after_utc, signer.not_valid_after_utc)


def _find_issuer(folder: Path, certificate: x509.Certificate) -> Signed | None:
    """Return the CA in the folder that has signed the certificate, or None if neither CA has."""
    for name in (NODE_AUTHORITY, API_AUTHORITY):
        if not path_exists(path := folder / f"{name}.pem"):
            continue
        try:
            authority = read_certificate(path)
        except ValueError:
            continue
        if is_issued_by(certificate, authority):
            return read(folder, name)
    return None


def is_issued_by(certificate: x509.Certificate, authority: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(authority)
    except ValueError, InvalidSignature:
        return False
    return True


def hosts_missing_from_certificate(certificate: x509.Certificate, hosts: Sequence[str]) -> list[str]:
    """Return the DNS names in `hosts` that the certificate does not list."""
    listed = {each.value for each in _subject_alternative_names(certificate)}
    return [each for each in hosts if each not in listed]


def reissue_with_hosts(
    authority: Signed, old: x509.Certificate, hosts: Sequence[str], *, now: dt.datetime, days: int
) -> bytes:
    """Reissue a certificate for the same key, with `hosts` as additional DNS names. Return it in PEM."""
    builder = _certificate_builder(old.subject, old.issuer, old.public_key(), now, days)
    for extension in old.extensions:
        if not isinstance(extension.value, x509.SubjectAlternativeName):
            builder = builder.add_extension(extension.value, extension.critical)
    names = x509.SubjectAlternativeName([*_subject_alternative_names(old), *map(x509.DNSName, hosts)])
    new = builder.add_extension(names, critical=False).sign(authority.key, hashes.SHA256())
    return new.public_bytes(serialization.Encoding.PEM)


def _subject_alternative_names(certificate: x509.Certificate) -> list[x509.GeneralName]:
    try:
        return list(certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value)
    except x509.ExtensionNotFound:
        return []


def read_certificate(path: Path) -> x509.Certificate:
    """Read the first certificate of a PEM file. Raises OSError, ValueError."""
    return x509.load_pem_x509_certificate(read_pem(path))


def read(folder: Path, name: str) -> Signed:
    """Read `NAME.pem` and `NAME.key`. Raises OSError, ValueError."""
    certificate = folder / f"{name}.pem"
    key = folder / f"{name}.key"
    private = serialization.load_pem_private_key(read_pem(key), password=None)
    if not isinstance(private, ec.EllipticCurvePrivateKey):
        raise ValueError(f"{key} was not made by this command")  # noqa: TRY004  # the file is at fault
    return Signed(read_certificate(certificate), private)


def write(folder: Path, name: str, signed: Signed) -> None:
    """Create `NAME.pem` and `NAME.key`. Raises OSError, which is FileExistsError if either exists."""
    certificate, key = encoded(signed)
    create_file(folder / f"{name}.key", key, mode=PRIVATE)
    create_file(folder / f"{name}.pem", certificate, mode=0o644)


def encoded(signed: Signed) -> tuple[bytes, bytes]:
    """Return the certificate and the private key in PEM."""
    pem = serialization.Encoding.PEM
    key = signed.key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return signed.certificate.public_bytes(pem), key


def _certificate_builder(
    subject: x509.Name, issuer: x509.Name, key: CertificatePublicKeyTypes, now: dt.datetime, days: int
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SKEW)
        .not_valid_after(now + dt.timedelta(days=days))
    )


def _build_key_usage_extension(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
