"""Lists a bucket's prefix for `scan`. `s3:ListBucket` is the one right that it needs.

It finds credentials, region and endpoint as AWS's own tools do, and repeats requests as they do. The `s3` handler's
client does neither, because it deletes. The functions block, and end the command if the store fails.

Invariant: a listing is whole, or an error or a warning says otherwise. An answer that is no listing never passes for
an empty one.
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
from garbagetruck.cli.output.render import fail, note
from garbagetruck.cli.scan.inventory import is_ours

PAGE_KEYS_MAX = 1_000
CONNECT_TIMEOUT_S = 10
MESSAGE_CHARACTERS_MAX = 300
MARKER_ENDINGS = ("/", "_$folder$")
"""Consoles and Hadoop show an empty object with such a key as a folder."""

_ADDRESS = re.compile(r"s3://([A-Za-z0-9][A-Za-z0-9._-]{1,253}[A-Za-z0-9])(?:/([^\ud800-\udfff]*))?")
_CREDENTIALS = "set AWS_PROFILE, or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
_ENDPOINT = "check --endpoint-url, or AWS_ENDPOINT_URL and AWS_REGION"


class Bucket:
    """The current objects below one prefix. Old versions and unfinished uploads are not among them."""

    def __init__(self, client: Any, name: str, prefix: str) -> None:
        self._client = client
        self.name = name
        self.prefix = prefix
        """Empty, or it ends with a slash."""
        self.endpoint: str = client.meta.endpoint_url
        self._has_answered = False

    def rows(self) -> Iterator[Row]:
        """Each object by its whole key, without folder markers and the handler's own objects."""
        fields = MappingProxyType({"bucket": self.name})
        for line, each in enumerate(self._objects(self.prefix, PAGE_KEYS_MAX), 1):
            key = each["Key"]
            size = each.get("Size")
            if not is_ours(key) and not (size == 0 and key.endswith(MARKER_ENDINGS)):
                yield Row(line, key, size, each.get("LastModified"), fields)

    def look(self, key: str) -> Row | None:
        """This object as it is now, or else the first below `key/`. It takes one or two requests."""
        first = self._first(key)
        folder = f"{key.removesuffix('/')}/"
        return first if first is None or first.name == key or first.name.startswith(folder) else self._first(folder)

    def is_target_of(self, key: str, target: str) -> bool:
        """Whether a canonical target names this object. It cannot tell apart two stores with one bucket name."""
        scheme, _store, *segments = [*map(unquote, target.split("/")), ""]
        return scheme == "s3:" and segments == [self.name, *key.split("/"), ""]

    def _first(self, prefix: str) -> Row | None:
        found = (Row(1, each["Key"], each.get("Size"), each.get("LastModified")) for each in self._objects(prefix, 1))
        return next(found, None)

    def _objects(self, prefix: str, page_keys: int) -> Iterator[dict[str, Any]]:
        following: dict[str, str] = {}
        while True:
            with _ending_on_failure(f"s3://{self.name}/{self.prefix} at {self.endpoint}"):
                page = self._client.list_objects_v2(Bucket=self.name, Prefix=prefix, MaxKeys=page_keys, **following)
            objects = page.get("Contents", ())
            token = page.get("NextContinuationToken")
            if not page.get("Name"):  # botocore reads an empty body, a web page and a list of buckets as no objects
                self._distrust("its answer is no listing of a bucket")
            if not all(each.get("Key") and each["Key"].startswith(prefix) for each in objects):
                self._distrust(f"it listed keys that do not begin with {prefix!r}")
            if not self._has_answered:
                self._has_answered = True
                self._warn_of_early_end(page["ResponseMetadata"]["HTTPHeaders"].get("server", ""))
            yield from objects
            if not page.get("IsTruncated"):
                return
            if not token or token in following.values():
                self._distrust("its listing breaks off before the end")
            following = {"ContinuationToken": token}

    def _warn_of_early_end(self, server: str) -> None:
        """SeaweedFS (4.18) counts deletion markers towards a page, and then calls a short page the last."""
        from botocore.exceptions import BotoCoreError, ClientError

        if not server.startswith("SeaweedFS"):
            return
        with suppress(BotoCoreError, ClientError):
            if not self._client.get_bucket_versioning(Bucket=self.name).get("Status"):
                return
        note("Warning: SeaweedFS may end the listing of a versioned bucket early, so the counts may be too low.")

    def _distrust(self, problem: str) -> NoReturn:
        fail(f"--bucket: cannot list at {self.endpoint}: {problem}; {_ENDPOINT}", Exit.REFUSED)


@contextmanager
def open_bucket(address: str, *, endpoint_url: str = "") -> Iterator[Bucket]:
    """`address` is `s3://BUCKET/PREFIX`. The prefix is a folder, so `s3://b/job-4` leaves out `job-42/`."""
    if not (found := _ADDRESS.fullmatch(address)):
        raise UsageError(f"{address!a} is no bucket; write it as in s3://media/uploads/", flag="--bucket")
    if find_spec("botocore") is None:
        fail("--bucket: needs botocore, which is not installed; run pip install '.[s3]' in a checkout", Exit.USAGE)
    try:
        from botocore.config import Config
        from botocore.session import get_session
    except Exception as error:  # noqa: BLE001 - a library's import
        fail(f"--bucket: botocore cannot be imported: {error}; run pip install --force-reinstall '.[s3]' in a checkout")

    with _ending_on_failure(address):
        session = get_session()
        session.get_component("response_parser_factory").set_parser_defaults(timestamp_parser=_seconds)
        config = Config(connect_timeout=CONNECT_TIMEOUT_S, user_agent_extra="garbagetruck")
        client = session.create_client("s3", endpoint_url=endpoint_url or None, config=config)
    with closing(client):
        yield Bucket(client, found[1], f"{found[2].removesuffix('/')}/" if found[2] else "")


def _seconds(text: str) -> float | None:
    """Since 1970; None, which counts as young, for a time without a zone. botocore's own parser is much slower."""
    try:
        moment = dt.datetime.fromisoformat(text)
    except ValueError:
        return None
    return moment.timestamp() if moment.tzinfo else None


@contextmanager
def _ending_on_failure(place: str) -> Iterator[None]:
    from botocore import exceptions
    from botocore.parsers import ResponseParserError

    try:
        yield
    except (exceptions.ClientError, exceptions.BotoCoreError, ResponseParserError, ValueError) as error:
        said, remedy, code = str(error), _ENDPOINT, Exit.REFUSED
        if isinstance(error, exceptions.ClientError):
            details, status = error.response["Error"], error.response["ResponseMetadata"]["HTTPStatusCode"]
            said = f"{details.get('Code') or status}: {details.get('Message') or 'the store gave no reason'}"
            if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN) or details.get("Code") == "ExpiredToken":
                remedy, code = f"{_CREDENTIALS}, for an account with the right s3:ListBucket", Exit.PERMISSION
            elif status == HTTPStatus.NOT_FOUND:
                remedy, code = "check the bucket's name, and --endpoint-url", Exit.NOT_FOUND
            elif status >= HTTPStatus.INTERNAL_SERVER_ERROR:
                remedy, code = "try again later", Exit.UNREACHABLE
        elif isinstance(error, exceptions.SSLError):
            remedy, code = f"name the store's authority in AWS_CA_BUNDLE, or {_ENDPOINT}", Exit.UNREACHABLE
        elif isinstance(error, exceptions.ConnectionError | exceptions.HTTPClientError):
            code = Exit.UNREACHABLE
        elif isinstance(error, exceptions.NoCredentialsError | exceptions.PartialCredentialsError):
            remedy, code = _CREDENTIALS, Exit.PERMISSION
        elif not isinstance(error, ResponseParserError):
            remedy, code = "check --endpoint-url, the AWS variables and the profile", Exit.USAGE
        said = " ".join(said.split())[:MESSAGE_CHARACTERS_MAX].rstrip(".")
        fail(f"--bucket: cannot list {place}: {said}; {remedy}", code)
