"""Finds the authorities above a certificate, and the period in which all of them are valid.

Invariant: the path is the one that gRPC takes. It follows the first issuer that it finds, a trusted one before any
other, and tries no second one if that has expired. Certificates off this path do not count.
"""

from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

from garbagetruck.cluster.access.expiry import Validity

if TYPE_CHECKING:
    from cryptography.x509 import Certificate


class Link(NamedTuple):
    """One certificate of a path. Times are milliseconds since 1970."""

    name: str
    begins_ms: int
    expires_ms: int
    is_trusted: bool
    """It comes from the file of authorities."""

    @property
    def validity(self) -> Validity:
        return Validity(self.expires_ms, self.expires_ms - self.begins_ms)


class Chain(NamedTuple):
    """A certificate, and then each authority above it."""

    links: tuple[Link, ...]

    @property
    def expires_ms(self) -> int:
        return min(each.expires_ms for each in self.links)

    @property
    def validities(self) -> tuple[Validity, ...]:
        return tuple(each.validity for each in self.links)

    def invalid_at(self, wall_ms: int) -> Link | None:
        """The first link that has expired, or is not valid yet."""
        return next((each for each in self.links if not each.begins_ms <= wall_ms < each.expires_ms), None)


def read_certificates(pem: bytes | None) -> list["Certificate"]:
    """Raises `ValueError`."""
    from cryptography import x509

    try:
        return [] if pem is None else x509.load_pem_x509_certificates(pem)
    except x509.InvalidVersion as error:
        raise ValueError(error) from error


def path_of(shown: list["Certificate"], trusted: list["Certificate"]) -> list["Certificate"]:
    """The first of the certificates that a peer shows, and its issuers as far as they are known."""
    path = shown[:1]
    while not _has_signed(path[-1], path[-1]):
        candidates = trusted if path[-1] in trusted else trusted + shown
        issuer = next((each for each in candidates if each not in path and _has_signed(each, path[-1])), None)
        if issuer is None:
            break
        path.append(issuer)
    return path


def chain_of(shown: list["Certificate"], trusted: list["Certificate"]) -> Chain:
    """The names and dates along `path_of`."""
    return Chain(tuple(link_of(each, is_trusted=each in trusted) for each in path_of(shown, trusted)))


def issuers_among(shown: list["Certificate"], trusted: list["Certificate"]) -> list["Certificate"]:
    """The trusted certificates that have signed one of those that a peer shows, or are one of them."""
    return [each for each in trusted if each in shown or any(_has_signed(each, one) for one in shown)]


def link_of(certificate: "Certificate", *, is_trusted: bool = False) -> Link:
    begins_s = certificate.not_valid_before_utc.timestamp()
    expires_s = certificate.not_valid_after_utc.timestamp()
    return Link(certificate.subject.rfc4514_string(), int(begins_s * 1_000), int(expires_s * 1_000), is_trusted)


def _has_signed(issuer: "Certificate", certificate: "Certificate") -> bool:
    """The names decide alone where the signature is of a kind that cannot be checked here."""
    from cryptography import exceptions

    if issuer.subject != certificate.issuer:
        return False
    try:
        with suppress(ValueError, TypeError, exceptions.UnsupportedAlgorithm):
            certificate.verify_directly_issued_by(issuer)
    except exceptions.InvalidSignature:
        return False
    return True
