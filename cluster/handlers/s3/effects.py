"""Declares what each option of an `s3` handler needs in order to have an effect."""

from urllib.parse import urlsplit

from garbagetruck.cluster.handlers.effects import ALWAYS, Need, OptionNeeds, Table
from garbagetruck.cluster.handlers.services import is_ip_address


def _is_plaintext(table: Table) -> bool:
    return urlsplit(table.get("endpoint_url", "")).scheme == "http"


def _has_numeric_host(table: Table) -> bool:
    return is_ip_address(urlsplit(table.get("endpoint_url", "")).hostname or "")


_TLS = Need[Table](
    is_met=lambda table: not _is_plaintext(table),
    because="`endpoint_url` begins with http://, so requests are not encrypted",
    remedy="write https:// there, or remove `tls_authority`",
)
_PLAINTEXT = Need[Table](is_met=_is_plaintext, because="the endpoint uses https://", remedy="remove it")
_ETAG = Need[Table](
    is_met=lambda table: table.get("fence") == "etag",
    because='only fence = "etag" is tested with it',
    remedy="remove it",
)
_HMAC_KEY = Need[Table](
    is_met=lambda table: table.get("ambient_credentials") != "google",
    because="with Google's own credentials, the handler asks Google for soft-deleted copies",
    remedy="remove it",
)
_HOST_NAME = Need[Table](
    is_met=lambda table: not _has_numeric_host(table),
    because="`endpoint_url` has an IP address, in front of which no bucket can stand",
    remedy="write a host name there, or remove `path_style`",
)

OPTIONS: OptionNeeds = {
    "buckets": ALWAYS,
    "fence": ALWAYS,
    "credentials.access_key_id": ALWAYS,
    "credentials.secret_access_key": ALWAYS,
    "credentials.session_token": ALWAYS,
    "ambient_credentials": ALWAYS,
    "endpoint_url": ALWAYS,
    "region": ALWAYS,  # Google's signatures lack it, but it is a part of the store that the cluster records
    "path_style": [_HOST_NAME],
    "tls_authority": [_TLS],
    "insecure_plaintext": [_PLAINTEXT],
    "store": ALWAYS,
    "uploads": ALWAYS,
    "probe_object": [_ETAG],
    "soft_delete": [_HMAC_KEY],
    "objects_max": ALWAYS,
    "connect_timeout": ALWAYS,
    "answer_timeout": ALWAYS,
}
