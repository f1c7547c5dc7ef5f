"""Signs requests to Google Cloud Storage with Google's V4 signature.

The AWS signature cannot be used. It requires `x-amz-` headers, and Google rejects those in a request that also has an
`x-goog-` precondition.
"""

import hashlib
import hmac
import time
from collections.abc import Mapping

from yarl import URL

_ALGORITHM = "GOOG4-HMAC-SHA256"


def sign(key_id: str, secret: str, method: str, url: URL, headers: Mapping[str, str], body: bytes) -> dict[str, str]:
    """Return `headers` with Google's V4 signature headers added. `headers` must include `Host`."""
    now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    content = hashlib.sha256(body).hexdigest()
    signed = {name.lower(): value for name, value in headers.items()}
    signed = dict(sorted((signed | {"x-goog-date": now, "x-goog-content-sha256": content}).items()))
    parameters = [each.partition("=") for each in url.raw_query_string.split("&") if each]
    sorted_parameters = sorted((name, value) for name, _, value in parameters)
    query = "&".join(f"{name}={value}" for name, value in sorted_parameters)
    lines = "".join(f"{name}:{value}\n" for name, value in signed.items())
    names = ";".join(signed)
    canonical_request = f"{method}\n{url.raw_path}\n{query}\n{lines}\n{names}\n{content}"
    digest = hashlib.sha256(canonical_request.encode()).hexdigest()
    scope = f"{now[:8]}/auto/storage/goog4_request"
    signature = f"GOOG4{secret}".encode()
    for part in (*scope.split("/"), f"{_ALGORITHM}\n{now}\n{scope}\n{digest}"):
        signature = hmac.digest(signature, part.encode(), "sha256")
    fields = f"Credential={key_id}/{scope}, SignedHeaders={names}, Signature={signature.hex()}"
    return signed | {"Authorization": f"{_ALGORITHM} {fields}"}
