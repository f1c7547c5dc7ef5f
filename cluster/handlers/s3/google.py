"""Adapts a botocore client to Google Cloud Storage, whose deletions are bound to a generation."""

import hashlib
import hmac
import time
from typing import Any

from botocore.auth import AUTH_TYPE_MAPS, S3SigV4Auth
from typing_extensions import override

_GOOGLE_ALGORITHM = "GOOG4-HMAC-SHA256"


def use_generations(events: Any) -> None:
    """Give a client's `delete_object` the argument `IfGeneration`."""

    def take_argument(params: Any, context: Any, **_: Any) -> None:
        context["generation"] = params.pop("IfGeneration")

    def add_header(params: Any, context: Any, **_: Any) -> None:
        params["headers"]["x-goog-if-generation-match"] = context["generation"]

    AUTH_TYPE_MAPS[_GOOGLE_ALGORITHM] = _GoogleSigner
    events.register_first("choose-signer.s3", lambda **_: _GOOGLE_ALGORITHM)
    events.register("before-parameter-build.s3.DeleteObject", take_argument)
    events.register("before-call.s3.DeleteObject", add_header)


class _GoogleSigner(S3SigV4Auth):  # type: ignore[misc]  # published without annotations
    """Google's V4 signature. AWS's needs `x-amz-` headers, and Google refuses those beside an `x-goog-` condition."""

    @override
    def add_auth(self, request: Any) -> None:
        now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        scope = f"{now[:8]}/auto/storage/goog4_request"
        request.headers["x-goog-date"] = now
        request.headers["x-goog-content-sha256"] = self.payload(request)
        digest = hashlib.sha256(self.canonical_request(request).encode()).hexdigest()
        signature = f"GOOG4{self.credentials.secret_key}".encode()
        for part in (*scope.split("/"), f"{_GOOGLE_ALGORITHM}\n{now}\n{scope}\n{digest}"):
            signature = hmac.digest(signature, part.encode(), "sha256")
        request.headers["Authorization"] = (
            f"{_GOOGLE_ALGORITHM} Credential={self.credentials.access_key}/{scope}, "
            f"SignedHeaders={self.signed_headers(self.headers_to_sign(request))}, Signature={signature.hex()}"
        )
