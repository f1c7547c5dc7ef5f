"""The TLS settings for connections to other people's servers."""

import ssl


def accept_common_authorities(context: ssl.SSLContext) -> ssl.SSLContext:
    """Let `context` accept the authorities that curl and kubectl accept, and return it.

    By default, Python demands every detail of RFC 5280. That rejects what `openssl req` makes, and the authorities of
    old EKS clusters, because they name no key usage. Signatures, dates and host names are still verified.
    """
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context
