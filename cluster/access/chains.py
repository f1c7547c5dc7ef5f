"""Builds the chain of CAs above a certificate, and finds the period in which the whole chain is valid.

Invariant: the chain is the one that gRPC would build. gRPC follows the first issuer that it finds, prefers a trusted
issuer, and does not try another issuer if that one has expired. Certificates outside this chain are ignored.
"""

from contextlib import suppress
from typing import NamedTuple

lazy from cryptography import exceptions, x509
lazy from cryptography.x509 import Certificate

from garbagetruck.cluster.access.expiry import Validity


class Link(NamedTuple):
    """The name and validity dates of one certificate in a chain. Times are milliseconds since 1970."""

    name: str
    begins_ms: int
    expires_ms: int
    is_trusted: bool
    """True if the certificate comes from the file of trusted CAs."""

    @property
    def validity(self) -> Validity:
        return Validity(self.expires_ms, self.expires_ms - self.begins_ms)


class Chain(NamedTuple):
    """A certificate chain, from the leaf certificate up to its highest known CA."""

    links: tuple[Link, ...]

    @property
    def expires_ms(self) -> int:
        return min(each.expires_ms for each in self.links)

    @property
    def validities(self) -> tuple[Validity, ...]:
        return tuple(each.validity for each in self.links)

    def first_invalid_certificate(self, wall_ms: int) -> Link | None:
        """Return the first certificate that is expired or not yet valid at `wall_ms`, or None if all are valid."""
        return next((each for each in self.links if not each.begins_ms <= wall_ms < each.expires_ms), None)


def read_certificates(pem: bytes | None) -> list[Certificate]:
    """Parse all certificates in a PEM file. Raise `ValueError` if the file is invalid."""
    try:
        return [] if pem is None else x509.load_pem_x509_certificates(pem)
    except x509.InvalidVersion as error:
        raise ValueError(error) from error


def build_issuer_path(presented: list[Certificate], trusted: list[Certificate]) -> list[Certificate]:
    """Return the peer's leaf certificate, `presented[0]`, followed by its chain of issuers as far as they are known."""
    path = presented[:1]
    while not _has_signed(path[-1], path[-1]):
        candidates = trusted if path[-1] in trusted else trusted + presented
        issuer = next((each for each in candidates if each not in path and _has_signed(each, path[-1])), None)
        if issuer is None:
            break
        path.append(issuer)
    return path


def build_chain(presented: list[Certificate], trusted: list[Certificate]) -> Chain:
    """Return the names and validity dates of the peer's leaf certificate and of its chain of issuers."""
    return Chain(tuple(build_link(each, is_trusted=each in trusted) for each in build_issuer_path(presented, trusted)))


def find_trusted_issuers(presented: list[Certificate], trusted: list[Certificate]) -> list[Certificate]:
    """Return the trusted CAs that have signed a certificate that the peer presented, or that it presented itself."""
    return [each for each in trusted if each in presented or any(_has_signed(each, one) for one in presented)]


def build_link(certificate: Certificate, *, is_trusted: bool = False) -> Link:
    begins_s = certificate.not_valid_before_utc.timestamp()
    expires_s = certificate.not_valid_after_utc.timestamp()
    return Link(certificate.subject.rfc4514_string(), int(begins_s * 1_000), int(expires_s * 1_000), is_trusted)


def _has_signed(issuer: Certificate, certificate: Certificate) -> bool:
    """Return True if `issuer` has signed `certificate`.

    If the signature's algorithm is not supported here, only the issuer's name is compared.
    """
    if issuer.subject != certificate.issuer:
        return False
    try:
        with suppress(ValueError, TypeError, exceptions.UnsupportedAlgorithm):
            certificate.verify_directly_issued_by(issuer)
    except exceptions.InvalidSignature:
        return False
    return True
