"""Certificates with chosen dates."""

import datetime as dt

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization

from garbagetruck.cluster.access.issuing import Signed


def redated(signed, authority, begins_s, expires_s):
    """The same certificate and key, valid between two times in seconds since 1970."""
    old = signed.certificate
    period = (dt.datetime.fromtimestamp(each, dt.UTC) for each in (begins_s, expires_s))
    builder = x509.CertificateBuilder(old.issuer, old.subject, old.public_key(), x509.random_serial_number(), *period)
    for each in old.extensions:
        builder = builder.add_extension(each.value, each.critical)
    return Signed(builder.sign(authority.key, hashes.SHA256()), signed.key)


def pem_of(*signed):
    return b"".join(each.certificate.public_bytes(serialization.Encoding.PEM) for each in signed)
