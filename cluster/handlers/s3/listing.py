"""Lists an S3 bucket for `scan`, as `handlers/listing.py` describes. The only permission needed is `s3:ListBucket`.

Like AWS's own tools, this module discovers the credentials, region and endpoint automatically, and retries requests.
(The handler's client has neither automatic discovery nor retries, because it deletes objects.)
"""

import datetime as dt
import re
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http import HTTPStatus
from typing import Any

lazy from botocore import exceptions
lazy from botocore.parsers import ResponseParserError

from garbagetruck.base.object_stores import S3
from garbagetruck.cluster.handlers.listing import CONNECT_TIMEOUT_S, explain_failed_imports
from garbagetruck.survey.errors import Failure, SurveyError
from garbagetruck.survey.places.lister import ListedObject, Lister, Page

BUCKET_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{1,253}[A-Za-z0-9]")

_CREDENTIALS = "set AWS_PROFILE, or AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
_ENDPOINT = "check --endpoint-url, or AWS_ENDPOINT_URL and AWS_REGION"


def open_lister(bucket: str, endpoint_url: str) -> Lister:
    with explain_failed_imports("botocore", extra="s3"):
        from botocore.config import Config
        from botocore.session import get_session

    with _convert_errors():
        session = get_session()
        session.get_component("response_parser_factory").set_parser_defaults(timestamp_parser=_parse_timestamp)
        config = Config(connect_timeout=CONNECT_TIMEOUT_S, user_agent_extra="garbagetruck")
        return S3Lister(session.create_client("s3", endpoint_url=endpoint_url or None, config=config), bucket)


class S3Lister:
    store = S3
    service = ""
    endpoint_remedy = _ENDPOINT

    def __init__(self, client: Any, bucket: str) -> None:
        self._client = client
        self._bucket = bucket
        self._has_answered = False
        self.endpoint: str = client.meta.endpoint_url

    def list_page(self, prefix: str, token: str, objects_max: int) -> Page:
        continuation = {"ContinuationToken": token} if token else {}
        with _convert_errors():
            page = self._client.list_objects_v2(Bucket=self._bucket, Prefix=prefix, MaxKeys=objects_max, **continuation)
        # botocore parses an empty body, a web page or a list of buckets as a listing without objects.
        if not page.get("Name"):
            raise SurveyError(Failure.INVALID_ANSWER, "the response is not a bucket listing", _ENDPOINT)
        objects = [
            ListedObject(each.get("Key", ""), each.get("Size"), each.get("LastModified"), each.get("ETag", ""))
            for each in page.get("Contents", ())
        ]
        next_token = page.get("NextContinuationToken", "") if page.get("IsTruncated") else None
        server = page["ResponseMetadata"]["HTTPHeaders"].get("server", "")
        warning = "" if self._has_answered else self._describe_early_end(server)
        self._has_answered = True
        return Page(objects, next_token, warning)

    def close(self) -> None:
        self._client.close()

    def _describe_early_end(self, server: str) -> str:
        """Return a warning if the server is SeaweedFS and the bucket may be versioned, and otherwise "".

        SeaweedFS (4.18) counts delete markers towards a page's size, and then reports the short page as the last one.
        """
        if not server.startswith("SeaweedFS"):
            return ""
        with suppress(exceptions.BotoCoreError, exceptions.ClientError):
            if not self._client.get_bucket_versioning(Bucket=self._bucket).get("Status"):
                return ""
        return "SeaweedFS may end the listing of a versioned bucket early, so the counts may be too low."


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
def _convert_errors() -> Iterator[None]:
    """Turn an error from botocore into a `SurveyError`."""
    try:
        yield
    except exceptions.ClientError as error:
        raise _explain_refusal(error.response) from error
    except exceptions.SSLError as error:
        remedy = f"set AWS_CA_BUNDLE to the store's CA certificate, or {_ENDPOINT}"
        raise SurveyError(Failure.UNREACHABLE, str(error), remedy) from error
    except (exceptions.ConnectionError, exceptions.HTTPClientError) as error:
        raise SurveyError(Failure.UNREACHABLE, str(error), _ENDPOINT) from error
    except (exceptions.NoCredentialsError, exceptions.PartialCredentialsError) as error:
        raise SurveyError(Failure.PERMISSION, str(error), _CREDENTIALS) from error
    except ResponseParserError as error:
        raise SurveyError(Failure.REFUSED, str(error), _ENDPOINT) from error
    except (exceptions.BotoCoreError, ValueError) as error:
        remedy = "check --endpoint-url, the AWS variables and the profile"
        raise SurveyError(Failure.SETTINGS, str(error), remedy) from error


def _explain_refusal(response: dict[str, Any]) -> SurveyError:
    details = response["Error"]
    status = response["ResponseMetadata"]["HTTPStatusCode"]
    problem = f"{details.get('Code') or status}: {details.get('Message') or 'the store gave no reason'}"
    if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN) or details.get("Code") == "ExpiredToken":
        remedy = f"{_CREDENTIALS}, for an account that has the permission s3:ListBucket"
        return SurveyError(Failure.PERMISSION, problem, remedy)
    if status == HTTPStatus.NOT_FOUND:
        return SurveyError(Failure.NOT_FOUND, problem, "check the bucket's name, and --endpoint-url")
    if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        return SurveyError(Failure.UNREACHABLE, problem, "try again later")
    return SurveyError(Failure.REFUSED, problem, _ENDPOINT)
