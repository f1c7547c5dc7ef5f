"""Lists a container of Azure Blob Storage for `scan`, as `handlers/listing.py` describes.

The account and the credentials come from the variables that Azure's own `az` reads, or else from the user's `az login`.
A machine's managed identity is never tried, so nothing here asks a metadata address.
"""

import logging
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from http import HTTPStatus
from typing import TYPE_CHECKING, Any

from garbagetruck.base.object_stores import AZURE
from garbagetruck.cluster.handlers.azure.account import (
    Account,
    AccountError,
    parse_account_url,
    parse_connection_string,
)
from garbagetruck.cluster.handlers.azure.answers import is_blob_listing
from garbagetruck.cluster.handlers.listing import CONNECT_TIMEOUT_S, explain_failed_imports
from garbagetruck.survey.errors import Failure, SurveyError
from garbagetruck.survey.places.lister import ListedObject, Lister, Page

if TYPE_CHECKING:
    from azure.core.exceptions import HttpResponseError
    from azure.core.pipeline import PipelineResponse
    from azure.storage.blob import BlobProperties, ContainerClient

BUCKET_NAME = re.compile(r"[a-z0-9][a-z0-9-]{1,61}[a-z0-9]")
API_VERSION = "2021-12-02"
"""The version of Azure's API that every request names. The library's default may be newer than the service.

It is the first that knows the cold tier. Everything else that we use is older.
"""
RETRIES_MAX = 3
RETRY_DELAY_S = 1
"""With the library's own delays, a wrong address would take over a minute to report."""

_CREDENTIALS = "set AZURE_STORAGE_CONNECTION_STRING, AZURE_STORAGE_KEY or AZURE_STORAGE_SAS_TOKEN, or run `az login`"
_ENDPOINT = "check --endpoint-url, AZURE_STORAGE_CONNECTION_STRING or AZURE_STORAGE_ACCOUNT"


def open_lister(bucket: str, endpoint_url: str) -> Lister:
    with explain_failed_imports("azure.storage.blob", extra="azure"):
        from azure.core.credentials import AzureNamedKeyCredential, AzureSasCredential
        from azure.identity import AzureCliCredential
        from azure.storage.blob import ContainerClient, LinearRetry

    logging.getLogger("azure").addHandler(logging.NullHandler())  # or Python would print some errors a second time
    account = _find_account(endpoint_url)
    credential: AzureNamedKeyCredential | AzureSasCredential | AzureCliCredential
    if account.key:
        credential = AzureNamedKeyCredential(account.name, account.key)
    elif account.sas:
        credential = AzureSasCredential(account.sas)
    else:
        credential = AzureCliCredential()
    client = ContainerClient(
        account.url,
        bucket,
        credential,
        api_version=API_VERSION,
        connection_timeout=CONNECT_TIMEOUT_S,
        retry_policy=LinearRetry(RETRY_DELAY_S, RETRIES_MAX, random_jitter_range=0),
        permit_redirects=False,
        user_agent="garbagetruck",
    )
    return AzureLister(client, account)


def _find_account(endpoint_url: str) -> Account:
    """Return the account that --endpoint-url names, or else the variables. Raise `SurveyError` if there is none.

    The secret of a connection string is used only for that string's own endpoint.
    """
    if connection_string := os.environ.get("AZURE_STORAGE_CONNECTION_STRING"):
        try:
            account = parse_connection_string(connection_string)
        except AccountError as error:
            remedy = "correct it, or name the account by AZURE_STORAGE_ACCOUNT instead"
            raise SurveyError(Failure.SETTINGS, f"AZURE_STORAGE_CONNECTION_STRING {error.problem}", remedy) from None
        if endpoint_url.rstrip("/") in ("", account.url):
            return account
    name = os.environ.get("AZURE_STORAGE_ACCOUNT", "")
    if not (endpoint_url or name):
        remedy = "set AZURE_STORAGE_CONNECTION_STRING or AZURE_STORAGE_ACCOUNT, or give the account's --endpoint-url"
        raise SurveyError(Failure.SETTINGS, "no storage account is named", remedy)
    url = endpoint_url or f"https://{name}.blob.core.windows.net"
    key = os.environ.get("AZURE_STORAGE_KEY", "")
    sas = os.environ.get("AZURE_STORAGE_SAS_TOKEN", "")
    try:
        if not (key or sas):
            return parse_account_url(url)
        settings = {"BlobEndpoint": url, "AccountName": name, "AccountKey": key, "SharedAccessSignature": sas}
        return parse_connection_string(";".join(map("=".join, settings.items())))
    except AccountError as error:
        remedy = "check --endpoint-url, AZURE_STORAGE_ACCOUNT, and AZURE_STORAGE_KEY or AZURE_STORAGE_SAS_TOKEN"
        raise SurveyError(Failure.SETTINGS, f"the account {error.problem}", remedy) from None


class AzureLister:
    store = AZURE
    endpoint_remedy = _ENDPOINT

    def __init__(self, client: ContainerClient, account: Account) -> None:
        self._client = client
        self._secrets = account.list_secrets()
        self.endpoint = account.url
        self.service = account.name

    def list_page(self, prefix: str, token: str, objects_max: int) -> Page:
        # Each page gets its own iterator, because the library would take the next page's prefix from the answer.
        blobs = self._client.list_blobs(
            prefix or None,
            include=["metadata"],
            results_per_page=objects_max,
            response_format="xml",
            raw_response_hook=_check_listing,
        )
        pages = blobs.by_page(token or None)
        with self._convert_errors():
            objects = list(map(describe_blob, next(pages)))
        return Page(objects, pages.continuation_token)  # type: ignore[attr-defined]  # documented, but not typed

    def close(self) -> None:
        self._client.close()

    @contextmanager
    def _convert_errors(self) -> Iterator[None]:
        """Turn an error from the library into a `SurveyError`. Its cause is dropped, because it may quote a secret."""
        from azure.core import exceptions

        try:
            yield
        except exceptions.DecodeError, AttributeError, SyntaxError, TypeError, ValueError:
            # The library raises Python's own errors for a listing that is cut off or malformed.
            raise SurveyError(Failure.INVALID_ANSWER, "the response is not a container listing", _ENDPOINT) from None
        except exceptions.AzureError as error:
            if isinstance(error, exceptions.HttpResponseError) and error.status_code:
                raise self._explain_refusal(error, error.status_code) from None
            if isinstance(error, exceptions.ClientAuthenticationError):  # nobody is logged in
                raise SurveyError(Failure.PERMISSION, self._summarize(error), _CREDENTIALS) from None
            raise SurveyError(Failure.UNREACHABLE, self._summarize(error), _ENDPOINT) from None

    def _explain_refusal(self, error: HttpResponseError, status: int) -> SurveyError:
        code = getattr(error, "error_code", None)  # a text, or a member of an enumeration
        problem = f"{getattr(code, 'value', code) or status}: {self._summarize(error)}"
        if status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
            remedy = f"{_CREDENTIALS}; a login needs the role Storage Blob Data Reader, and a token the permission `l`"
            return SurveyError(Failure.PERMISSION, problem, remedy)
        if status == HTTPStatus.NOT_FOUND:
            return SurveyError(Failure.NOT_FOUND, problem, "check the container's name, and the account")
        if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
            return SurveyError(Failure.UNREACHABLE, problem, "try again later")
        return SurveyError(Failure.REFUSED, problem, _ENDPOINT)

    def _summarize(self, error: Exception) -> str:
        """Return the first line of an error, without the account's secrets."""
        line = str(error).strip().partition("\n")[0]
        for secret in self._secrets:
            line = line.replace(secret, "...")
        return line


def _check_listing(response: PipelineResponse[Any, Any]) -> None:
    answer = response.http_response
    if answer.status_code == HTTPStatus.OK and not is_blob_listing(answer.body()):
        raise ValueError("the answer lists no blobs")


def describe_blob(blob: BlobProperties) -> ListedObject:
    # A hierarchical namespace lists its directories with this mark. Hadoop and BlobFuse also set it in flat accounts.
    metadata = {name.lower(): str(value).lower() for name, value in (blob.metadata or {}).items()}
    is_folder = metadata.get("hdi_isfolder") == "true"
    modified: datetime | None = blob.last_modified
    modified_s = None if modified is None else modified.timestamp()
    return ListedObject(blob.name, blob.size, modified_s, blob.etag or "", is_folder)
