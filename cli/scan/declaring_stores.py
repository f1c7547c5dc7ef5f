"""Writes the handler that may delete in a scanned folder or bucket. It contains no credential."""

import os
import re
from pathlib import Path
from typing import NamedTuple
from urllib.parse import urlsplit

from garbagetruck.base.addresses import is_loopback
from garbagetruck.base.object_stores import AZURE, ObjectUrl, parse_object_url
from garbagetruck.base.printing import printable
from garbagetruck.cli.scan.declaring_toml import explain, make_key, quote, quote_all
from garbagetruck.cluster.handlers import CONTROL
from garbagetruck.survey.errors import Failure, SurveyError
lazy from garbagetruck.cluster.handlers.azure.account import AccountError, parse_connection_string

CONNECTION_STRING = "AZURE_STORAGE_CONNECTION_STRING"

_AWS = re.compile(r"s3(?:[.-]([a-z]{2}(?:-[a-z]+)+-\d+))?\.amazonaws\.com")
_GOOGLE = "storage.googleapis.com"


class StoreHandler(NamedTuple):
    place: str
    """As a declaration writes it."""
    place_name: str
    lines: list[str]
    """The options of the handler's table."""


def describe_store(place: str, endpoint_url: str) -> StoreHandler:
    """Return the handler for a folder or a bucket's URL. Raise `SurveyError` if no declaration can name that place."""
    url = parse_object_url(place)
    written = (str(url) if url else str(Path(place).resolve())).removesuffix("/")
    segments = written.removeprefix(url.store.url_start if url else "/").split("/")
    if CONTROL.search(written) or {"", ".", ".."} & set(segments):
        problem = f"{printable(written)}/ cannot be declared as a place"
        remedy = "scan a folder other than /, whose path is UTF-8 without control characters or empty segments"
        raise SurveyError(Failure.SETTINGS, problem, remedy)
    name = make_key(segments[-1], "files")
    if url is None:
        lines = ['kind = "file"', *explain("A deleted file stays in this folder's trash for 7 days.")]
        lines.append(f"roots = {{ {name} = {quote(written)} }}")
    else:
        parts = urlsplit(endpoint_url)
        endpoint = f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path}".rstrip("/") if parts.netloc else ""
        lines = _describe_azure(url, endpoint) if url.store is AZURE else _describe_s3(url, endpoint)
    return StoreHandler(f"{written}/", name, lines)


def _describe_s3(url: ObjectUrl, endpoint: str) -> list[str]:
    host = urlsplit(endpoint).hostname or "s3.amazonaws.com"
    aws = _AWS.fullmatch(host)
    region = (aws and aws[1]) or os.environ.get("AWS_REGION") or os.environ.get("AWS_DEFAULT_REGION")
    lines = [
        'kind = "s3"',
        *explain("Turn on the bucket's versioning. That is the undo, and without it nothing is deleted here."),
        f"buckets = {_write_prefixes(url)}",
    ]
    if not aws:
        lines.append(f"endpoint_url = {quote(endpoint)}")
    if endpoint.startswith("http:") and not is_loopback(host):
        lines += explain("The nodes refuse http:// to another machine, unless you add insecure_plaintext = true.")
    if not region:
        lines += explain("Correct this if the bucket lies in another region.")
    fence = "none"
    if aws:
        fence = "etag"
    elif host == _GOOGLE:
        fence = "gcs"
    return [
        *lines,
        f"region = {quote(region or 'us-east-1')}",
        f"fence = {quote(fence)}",
        *explain("The nodes find their credentials as AWS's tools do: in variables, in files, or by a role."),
        "ambient_credentials = true",
    ]


def _describe_azure(url: ObjectUrl, endpoint: str) -> list[str]:
    lines = [
        'kind = "azure"',
        *explain("Turn on soft delete for blobs. That is the undo, and without it nothing is deleted here."),
        f"containers = {_write_prefixes(url)}",
    ]
    if _is_account_of_variable(endpoint):
        note = explain(f"The nodes need this variable, as the scan had it for {endpoint or 'the account'}.")
        return [*lines, *note, f'connection_string = {{ env = "{CONNECTION_STRING}" }}']
    note = explain(
        "The nodes sign in with the identity of their machine or pod. To use a key instead, replace both lines with"
        f' connection_string = {{ env = "{CONNECTION_STRING}" }}.'
    )
    return [*lines, *note, f"account_url = {quote(endpoint)}", "ambient_credentials = true"]


def _is_account_of_variable(endpoint: str) -> bool:
    try:
        return not endpoint or parse_connection_string(os.environ.get(CONNECTION_STRING, "")).url == endpoint
    except AccountError:
        return False


def _write_prefixes(url: ObjectUrl) -> str:
    prefix = url.key.removesuffix("/") + "/" if url.key else "*"
    return f"{{ {quote(url.bucket)} = {quote_all([prefix])} }}"
