"""Lists the objects under a bucket's prefix for `scan`. The only permission that it needs is `s3:ListBucket`.

Like AWS's own tools, this module discovers the credentials, region and endpoint automatically, and retries requests.
(The `s3` handler's client has neither automatic discovery nor retries, because it deletes objects.) The functions here
block, and exit the command if the store fails.

Invariant: a listing is complete, unless an error or a warning is printed. An invalid response is never mistaken for an
empty listing.
"""

import datetime as dt
import re
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from http import HTTPStatus
from importlib.util import find_spec
from types import MappingProxyType
from typing import Any, NoReturn
from urllib.parse import unquote

from garbagetruck.cli.exits import Exit, UsageError
from garbagetruck.cli.listings.rows import Row
from garbagetruck.cli.output.render import fail, print_note
from garbagetruck.cli.scan.inventory import is_internal_file

PAGE_KEYS_MAX = 1_000
CONNECT_TIMEOUT_S = 10
MESSAGE_CHARACTERS_MAX = 300
MARKER_ENDINGS = ("/", "_$folder$")
"""The key suffixes of folder markers, which are empty objects that S3 consoles and Hadoop show as folders."""

_ADDRESS = re.compile(r"s3://([A-Za-z0-9][A-Za-z0-9._-]{1,253}[A-Za-z0-9])(?:/([^\ud800-\udfff]*))?")
_CREDENTIALS = "set AWS_PROFILE, or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
_ENDPOINT = "check --endpoint-url, or AWS_ENDPOINT_URL and AWS_REGION"


class Bucket:
    """A read-only view of the current objects under one prefix, without old versions and unfinished uploads."""

    def __init__(self, client: Any, name: str, prefix: str) -> None:
        self._client = client
        self.name = name
        self.prefix = prefix
        """The key prefix to scan. It is empty or ends with a slash."""
        self.endpoint: str = client.meta.endpoint_url
        self._has_answered = False

    def rows(self) -> Iterator[Row]:
        """Yield a row for each object, named by its full key.

        Folder markers and GarbageTruck's own objects are skipped.
        """
        fields = MappingProxyType({"bucket": self.name})
        for line, each in enumerate(self._list_objects(self.prefix, PAGE_KEYS_MAX), 1):
            key = each["Key"]
            size = each.get("Size")
            if not is_internal_file(key) and not (size == 0 and key.endswith(MARKER_ENDINGS)):
                yield Row(line, key, size, each.get("LastModified"), fields)

    def find_object(self, key: str) -> Row | None:
        """Fetch the object with this key, or else the first object under `key/`. Return None if there is neither.

        This takes one or two requests.
        """
        first = self._first_object(key)
        folder = f"{key.removesuffix('/')}/"
        if first is None or first.name == key or first.name.startswith(folder):
            return first
        return self._first_object(folder)

    def is_target_of(self, key: str, target: str) -> bool:
        """Return True if a cleanup's canonical target names the object with this key.

        The S3 server is not compared, so buckets with the same name on two servers are treated as the same bucket.
        """
        scheme, _store, *segments = [*map(unquote, target.split("/")), ""]
        return scheme == "s3:" and segments == [self.name, *key.split("/"), ""]

    def _first_object(self, prefix: str) -> Row | None:
        found = (
            Row(1, each["Key"], each.get("Size"), each.get("LastModified")) for each in self._list_objects(prefix, 1)
        )
        return next(found, None)

    def _list_objects(self, prefix: str, page_keys: int) -> Iterator[dict[str, Any]]:
        continuation: dict[str, str] = {}
        while True:
            with _exit_on_s3_error(f"s3://{self.name}/{self.prefix} at {self.endpoint}"):
                page = self._client.list_objects_v2(Bucket=self.name, Prefix=prefix, MaxKeys=page_keys, **continuation)
            objects = page.get("Contents", ())
            token = page.get("NextContinuationToken")
            # botocore parses an empty body, a web page or a list of buckets as a listing without objects.
            if not page.get("Name"):
                self._fail_on_bad_response("the response is not a bucket listing")
            if not all(each.get("Key") and each["Key"].startswith(prefix) for each in objects):
                self._fail_on_bad_response(f"it listed keys that do not begin with {prefix!r}")
            if not self._has_answered:
                self._has_answered = True
                self._warn_if_listing_may_be_truncated(page["ResponseMetadata"]["HTTPHeaders"].get("server", ""))
            yield from objects
            if not page.get("IsTruncated"):
                return
            if not token or token in continuation.values():
                self._fail_on_bad_response("its listing breaks off before the end")
            continuation = {"ContinuationToken": token}

    def _warn_if_listing_may_be_truncated(self, server: str) -> None:
        """Print a warning if the server is SeaweedFS and the bucket may be versioned.

        SeaweedFS (4.18) counts delete markers towards a page's size, and then reports the short page as the last one.
        """
        from botocore.exceptions import BotoCoreError, ClientError

        if not server.startswith("SeaweedFS"):
            return
        with suppress(BotoCoreError, ClientError):
            if not self._client.get_bucket_versioning(Bucket=self.name).get("Status"):
                return
        print_note("Warning: SeaweedFS may end the listing of a versioned bucket early, so the counts may be too low.")

    def _fail_on_bad_response(self, problem: str) -> NoReturn:
        fail(f"--bucket: cannot list at {self.endpoint}: {problem}; {_ENDPOINT}", Exit.REFUSED)


@contextmanager
def open_bucket(address: str, *, endpoint_url: str = "") -> Iterator[Bucket]:
    """Connect to `s3://BUCKET/PREFIX`. The prefix is treated as a folder, so `s3://b/job-4` excludes `job-42/`."""
    if not (found := _ADDRESS.fullmatch(address)):
        raise UsageError(f"{address!a} is not a bucket address; write it as in s3://media/uploads/", flag="--bucket")
    if find_spec("botocore") is None:
        fail("--bucket: needs botocore, which is not installed; run pip install '.[s3]' in a checkout", Exit.USAGE)
    try:
        from botocore.config import Config
        from botocore.session import get_session
    except Exception as error:  # noqa: BLE001 - a library's import
        fail(f"--bucket: botocore cannot be imported: {error}; run pip install --force-reinstall '.[s3]' in a checkout")

    with _exit_on_s3_error(address):
        session = get_session()
        session.get_component("response_parser_factory").set_parser_defaults(timestamp_parser=_parse_timestamp)
        config = Config(connect_timeout=CONNECT_TIMEOUT_S, user_agent_extra="garbagetruck")
        client = session.create_client("s3", endpoint_url=endpoint_url or None, config=config)
    with closing(client):
        prefix = f"{found[2].removesuffix('/')}/" if found[2] else ""
        yield Bucket(client, found[1], prefix)


def _parse_timestamp(text: str) -> float | None:
    """Parse an ISO 8601 time into a Unix timestamp. This replaces botocore's parser, which is much slower.

    Return None for an invalid time or one without a zone. The scan then treats the object as recently changed.
    """
    try:
        moment = dt.datetime.fromisoformat(text)
    except ValueError:
        return None
    return moment.timestamp() if moment.tzinfo else None


@contextmanager
def _exit_on_s3_error(place: str) -> Iterator[None]:
    """Turn an error from botocore into a message with a remedy, and exit with the matching code."""
    from botocore import exceptions
    from botocore.parsers import ResponseParserError

    try:
        yield
    except (exceptions.ClientError, exceptions.BotoCoreError, ResponseParserError, ValueError) as error:
        problem = str(error)
        remedy = _ENDPOINT
        code = Exit.REFUSED
        if isinstance(error, exceptions.ClientError):
            details = error.response["Error"]
            status = error.response["ResponseMetadata"]["HTTPStatusCode"]
            problem = f"{details.get('Code') or status}: {details.get('Message') or 'the store gave no reason'}"
            if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN) or details.get("Code") == "ExpiredToken":
                remedy = f"{_CREDENTIALS}, for an account that has the permission s3:ListBucket"
                code = Exit.PERMISSION
            elif status == HTTPStatus.NOT_FOUND:
                remedy = "check the bucket's name, and --endpoint-url"
                code = Exit.NOT_FOUND
            elif status >= HTTPStatus.INTERNAL_SERVER_ERROR:
                remedy = "try again later"
                code = Exit.UNREACHABLE
        elif isinstance(error, exceptions.SSLError):
            remedy = f"set AWS_CA_BUNDLE to the store's CA certificate, or {_ENDPOINT}"
            code = Exit.UNREACHABLE
        elif isinstance(error, exceptions.ConnectionError | exceptions.HTTPClientError):
            code = Exit.UNREACHABLE
        elif isinstance(error, exceptions.NoCredentialsError | exceptions.PartialCredentialsError):
            remedy = _CREDENTIALS
            code = Exit.PERMISSION
        elif not isinstance(error, ResponseParserError):
            remedy = "check --endpoint-url, the AWS variables and the profile"
            code = Exit.USAGE
        problem = " ".join(problem.split())[:MESSAGE_CHARACTERS_MAX].rstrip(".")
        fail(f"--bucket: cannot list {place}: {problem}; {remedy}", code)
