"""The `s3` handler, which deletes objects, whole prefixes and unfinished multipart uploads in S3-compatible stores."""

from collections.abc import Mapping

from garbagetruck.cluster.handlers import require_extra
from garbagetruck.cluster.handlers.interface import Handler
from garbagetruck.cluster.handlers.s3.environment import find_bundle
from garbagetruck.cluster.handlers.s3.options import read_s3_options
lazy from garbagetruck.cluster.handlers.s3.handler import S3Handler  # only a node that needs aiohttp imports it


def create_handler(options: Mapping[str, object], name: str) -> Handler:
    """Create an `s3` handler from its options. Raise `HandlerSettingsError` if they are invalid."""
    if options.get("ambient_credentials") == "google":
        for module in ("botocore", "google.auth", "requests"):
            require_extra(name, module, "google")
    require_extra(name, "botocore", "s3")
    read = read_s3_options(name, options)
    return S3Handler(name, read, find_bundle(read))
