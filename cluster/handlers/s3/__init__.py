"""The `s3` handler: removes objects, everything below a prefix, and unfinished uploads, from a store that speaks S3."""

from collections.abc import Mapping

from garbagetruck.cluster.handlers import require_extra
from garbagetruck.cluster.handlers.interface import Handler
from garbagetruck.cluster.handlers.s3.options import read_s3_options


def s3_handler(options: Mapping[str, object], name: str) -> Handler:
    """The factory, which imports aiohttp only for a node that needs it. Raises `HandlerSettingsError`."""
    require_extra(name, "botocore", "s3")
    from garbagetruck.cluster.handlers.s3.handler import S3Handler

    return S3Handler(name, read_s3_options(name, options))
