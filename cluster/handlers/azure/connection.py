"""The requests to one storage account, through Azure's library. This module is imported when the handler starts.

Invariants:

- A cleanup's deletion is sent once. The retries of the library and of aiohttp are off, and no redirect is followed.
- The deletion of a blob carries `If-Match`, and that of a snapshot or version carries its id (I5).
  Uncommitted blocks have neither, so their identity is marked as unfenced.
- Every failure is raised as an `AzureError`, whose text has no secret.
- Only an account with ambient credentials makes the library look for credentials.

Its code runs on one event loop.
"""

import re
import ssl
import time
from collections.abc import AsyncGenerator, Iterable, Iterator, Sequence
from contextlib import AsyncExitStack, contextmanager
from http import HTTPStatus
from typing import Any, Self
from urllib.parse import urlencode

import aiohttp
from azure.core import MatchConditions, exceptions
from azure.core.credentials import AzureNamedKeyCredential
from azure.core.pipeline import PipelineRequest, PipelineResponse
from azure.core.pipeline.transport import AioHttpTransport
from azure.storage.blob import BlobProperties
from azure.storage.blob.aio import ContainerClient, LinearRetry

from garbagetruck.base.printing import HIDDEN
from garbagetruck.base.tls import accept_common_authorities
from garbagetruck.base.units import DAY_S
from garbagetruck.cluster.handlers import convert_import_errors
from garbagetruck.cluster.handlers.azure.account import Account
from garbagetruck.cluster.handlers.azure.answers import Deleted, is_blob_listing, read_batch_answer, read_deleted
from garbagetruck.cluster.handlers.azure.contents import (
    LEASED,
    LEGAL_HOLD,
    Entry,
    Kind,
    Wait,
    wait_for_retention,
    wait_for_soft_delete,
)
from garbagetruck.cluster.handlers.azure.errors import (
    BLOB_NOT_FOUND,
    HIERARCHICAL,
    Action,
    AzureError,
    HierarchicalError,
    classify_answer,
)
from garbagetruck.cluster.handlers.azure.listing import API_VERSION, RETRY_DELAY_S, describe_blob
from garbagetruck.cluster.handlers.http import send_once
from garbagetruck.cluster.handlers.services import format_response_excerpt, retry_after_s

CONNECT_S_MAX = 5.0
ANSWER_S_MAX = 20.0
"""How long an answer may stall."""
CONNECTIONS_MAX = 32

_SIGNATURE = re.compile(r"sig=[^&\s']+")
"""Matches the signature in a URL, however a library has encoded it."""
_DEVELOPERS_CREDENTIALS = ("broker", "cli", "developer_cli", "powershell", "shared_token_cache", "visual_studio_code")
"""The parts of Azure's default chain that sign in as a person, or start a program. A node uses none of them."""


class Connection:
    """Sends requests to the containers of one account. Use it with `async with`. Only a survey has `retries`."""

    def __init__(self, account: Account, containers: Iterable[str], *, retries: int = 0) -> None:
        self._retries = retries
        self._account = account
        self._names = tuple(containers)
        self._clients: dict[str, ContainerClient] = {}
        self._opened = AsyncExitStack()

    async def __aenter__(self) -> Self:
        async with AsyncExitStack() as opened:
            tls = accept_common_authorities(ssl.create_default_context())
            session = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(limit=CONNECTIONS_MAX, ssl=tls),
                cookie_jar=aiohttp.DummyCookieJar(),
                middlewares=(_send_deletion_once,),
                auto_decompress=False,
            )
            await opened.enter_async_context(session)
            transport = AioHttpTransport(
                session=session, session_owner=False, connection_timeout=CONNECT_S_MAX, read_timeout=ANSWER_S_MAX
            )
            credential = await self._open_credential(opened, transport)
            retry = LinearRetry(RETRY_DELAY_S, self._retries, random_jitter_range=0)
            for name in self._names:
                self._clients[name] = ContainerClient(
                    self._account.url,
                    name,
                    credential,
                    api_version=API_VERSION,
                    transport=transport,
                    retry_policy=retry,
                    permit_redirects=False,
                )
            self._opened = opened.pop_all()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._opened.aclose()

    async def _open_credential(self, opened: AsyncExitStack, transport: AioHttpTransport) -> Any:
        if self._account.key:
            return AzureNamedKeyCredential(self._account.name, self._account.key)
        if self._account.sas:
            return self._account.sas
        with convert_import_errors():
            from azure.identity.aio import DefaultAzureCredential

        excluded = {f"exclude_{each}_credential": True for each in _DEVELOPERS_CREDENTIALS}
        return await opened.enter_async_context(DefaultAzureCredential(transport=transport, **excluded))

    async def is_hierarchical(self, container: str) -> bool:
        """Ask whether the account has a hierarchical namespace. No role for data alone may ask this."""
        with self._convert_errors(Action.READ):
            return bool((await self._clients[container].get_account_information()).get("is_hns_enabled"))

    async def find_blob(self, container: str, key: str) -> Entry | None:
        """Return the blob with this key, or None if Azure says that there is none."""
        blob = self._clients[container].get_blob_client(key)
        try:
            with self._convert_errors(Action.READ):
                properties = await blob.get_blob_properties(raw_response_hook=_refuse_hierarchical_answer)
                return _to_blob_entry(key, properties)
        except AzureError as error:
            if error.code != BLOB_NOT_FOUND:
                raise
        return None

    async def list_pages(
        self, container: str, prefix: str, include: Sequence[str], page_size: int
    ) -> AsyncGenerator[tuple[list[Entry], bool]]:
        """Yield the pages of a listing, each with whether more follow. A page may be empty although more follow."""
        token = ""
        has_more = True
        while has_more:
            entries, token = await self.list_page(container, prefix, include, page_size, token)
            has_more = bool(token)
            yield entries, has_more

    async def list_page(
        self, container: str, prefix: str, include: Sequence[str], page_size: int, token: str
    ) -> tuple[list[Entry], str]:
        """Return one page of a listing, and the token of the next one. The first page has none, nor has the end."""
        listing = self._clients[container].list_blobs(
            prefix or None,
            [*include, "legalhold", "immutabilitypolicy"],
            results_per_page=page_size,
            response_format="xml",  # the hook reads it
            raw_response_hook=_check_listing,
        )
        pages: Any = listing.by_page(token or None)
        with self._convert_errors(Action.LIST):
            entries = [_to_entry(each, include) async for each in await anext(pages)]
        if not all(each.key.startswith(prefix) for each in entries):
            raise AzureError("listing returned a blob that is not below the requested prefix")
        return entries, pages.continuation_token or ""

    async def read(self, container: str, key: str) -> bytes | None:
        """Return a blob's content, or None if Azure says that there is no such blob."""
        try:
            with self._convert_errors(Action.DOWNLOAD):
                download = await self._clients[container].download_blob(key)
                return await download.readall()
        except AzureError as error:
            if error.code != BLOB_NOT_FOUND:
                raise
        return None

    async def write(self, container: str, key: str, content: bytes) -> Entry:
        """Create or replace a blob."""
        with self._convert_errors(Action.WRITE):
            written = await self._clients[container].get_blob_client(key).upload_blob(content, overwrite=True)
            return Entry(key=key, etag=written["etag"].strip('"'), is_versioned=bool(written.get("version_id")))

    async def undelete(self, container: str, key: str) -> None:
        with self._convert_errors(Action.WRITE):
            await self._clients[container].get_blob_client(key).undelete_blob()

    async def copy_version(self, container: str, version: Entry) -> None:
        """Make a new blob from an old version, with its properties and metadata, unless the key has a blob."""
        blob = self._clients[container].get_blob_client(version.key)
        source = f"{blob.url}{'&' if self._account.sas else '?'}{urlencode({'versionid': version.id})}"
        with self._convert_errors(Action.WRITE):
            await blob.start_copy_from_url(source, match_condition=MatchConditions.IfMissing)

    async def delete(self, container: str, entry: Entry, *, with_snapshots: bool = False) -> Deleted:
        """Delete one entry. A soft-deleted snapshot or version is deleted permanently."""
        arguments: dict[str, Any] = {}
        action = Action.DELETE
        if entry.kind is Kind.BLOB:
            arguments = _build_condition(entry)
        elif entry.kind is Kind.VERSION:
            arguments = {"version_id": entry.id}
            action = Action.DELETE_VERSION
        if entry.is_soft_deleted:
            arguments["blob_delete_type"] = "Permanent"  # the library's manual omits this keyword, so a test checks it
            action = Action.PURGE
        answers: list[PipelineResponse[Any, Any]] = []
        blob = self._clients[container].get_blob_client(entry.key, entry.id if entry.kind is Kind.SNAPSHOT else None)
        with self._convert_errors(action):
            await blob.delete_blob("include" if with_snapshots else None, raw_response_hook=answers.append, **arguments)
        return read_deleted(answers[-1].http_response.headers)

    async def delete_blobs(self, container: str, blobs: Sequence[Entry]) -> list[Deleted | AzureError]:
        """Delete blobs with one request, and return the outcome of each. Raise if the request fails as a whole."""
        answers: list[PipelineResponse[Any, Any]] = []
        with self._convert_errors(Action.DELETE):
            await self._clients[container].delete_blobs(
                *({"name": each.key, **_build_condition(each)} for each in blobs),
                raise_on_any_failure=False,
                raw_request_hook=_simplify_boundary,
                raw_response_hook=answers.append,
            )
        answer = answers[-1].http_response
        return read_batch_answer(answer.headers.get("Content-Type", ""), answer.body(), len(blobs))

    @contextmanager
    def _convert_errors(self, action: Action) -> Iterator[None]:
        try:
            yield
        except AzureError:
            raise
        except Exception as error:  # noqa: BLE001 - the library raises anything for an answer that is not Azure's
            raise self._to_azure_error(action, error) from None  # the cause may quote a URL with its signature

    def _to_azure_error(self, action: Action, error: Exception) -> AzureError:
        excerpt = format_response_excerpt(_SIGNATURE.sub(f"sig={HIDDEN}", str(error)), self._account.list_secrets())
        answer: Any = getattr(error, "response", None)
        is_from_account = answer is not None and answer.request.url.startswith(self._account.url)
        if is_from_account and answer.status_code >= 300:  # noqa: PLR2004 - the first status that is no success
            code = answer.headers.get("x-ms-error-code", "")
            return classify_answer(action, answer.status_code, code, retry_after_s(answer.headers, time.time()))
        if isinstance(error, exceptions.ClientAuthenticationError):
            remedy = "give the node a workload identity or a managed identity, or use connection_string"
            return AzureError(f"no ambient credential gave a token; {remedy}{excerpt}", denied=True, had_no_effect=True)
        cause = getattr(error, "inner_exception", None)
        was_not_sent = isinstance(cause, (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError))
        return AzureError(
            f"{action.description} failed with {type(error).__name__}{excerpt}",
            had_no_effect=was_not_sent,
            is_unreadable=isinstance(cause, aiohttp.ClientResponseError),
        )


async def _send_deletion_once(
    request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """Let aiohttp repeat only a read whose connection broke, as happens when the server has closed an idle one."""
    return await (send(request) if request.method in ("GET", "HEAD") else send_once(request, send))


def _build_condition(blob: Entry) -> dict[str, Any]:
    return {"etag": f'"{blob.etag}"', "match_condition": MatchConditions.IfNotModified}


def _simplify_boundary(request: PipelineRequest[Any]) -> None:
    """Replace each `=` in the boundary of a batch request. MIME allows it only in quotes, and Azurite refuses it."""
    http = request.http_request
    start, _, boundary = http.headers["Content-Type"].partition("=")
    simple = boundary.replace("=", "_")
    http.headers["Content-Type"] = f"{start}={simple}"
    http.set_bytes_body(http.body.replace(boundary.encode(), simple.encode()))


def _check_listing(response: PipelineResponse[Any, Any]) -> None:
    """Raise `AzureError` if an answer would pass for an empty listing, but is none (I13)."""
    _refuse_hierarchical_answer(response)
    answer = response.http_response
    if answer.status_code == HTTPStatus.OK and not is_blob_listing(answer.body()):
        raise AzureError("the answer to a listing is not a container's listing; check for a proxy in between")


def _refuse_hierarchical_answer(response: PipelineResponse[Any, Any]) -> None:
    """Raise `HierarchicalError` if the answer tells files from directories, as only such an account does."""
    answer = response.http_response
    if "x-ms-resource-type" in answer.headers or b"<ResourceType>" in answer.body():
        raise HierarchicalError(HIERARCHICAL)


def _to_entry(listed: BlobProperties, include: Sequence[str]) -> Entry:
    """Convert an entry of a listing. `include` is what the listing has besides blobs."""
    is_soft_deleted = bool(listed.deleted or listed.deleted_time)
    if listed.snapshot:
        kind, copy_id = Kind.SNAPSHOT, str(listed.snapshot)
    elif "versions" in include and listed.version_id and not listed.is_current_version:
        kind, copy_id = Kind.VERSION, listed.version_id
    elif is_soft_deleted:
        kind, copy_id = Kind.BLOB, ""
    elif "uncommittedblobs" in include and _is_uncommitted(listed):
        kind, copy_id = Kind.BLOCKS, ""
    else:
        return _to_blob_entry(listed.name, listed)
    days = listed.remaining_retention_days
    until_s = None if days is None else time.time() + (days + 1) * DAY_S  # Azure counts whole days
    cannot_be_purged = is_soft_deleted and kind is Kind.BLOB
    return Entry(
        key=listed.name,
        kind=kind,
        id=copy_id,
        size=listed.size or 0,
        is_soft_deleted=is_soft_deleted,
        kept_until_s=until_s,
        described=describe_blob(listed),
        wait=wait_for_soft_delete(kind, until_s, "cannot delete it earlier")
        if cannot_be_purged
        else _find_wait(listed),
    )


def _is_uncommitted(listed: BlobProperties) -> bool:
    """Return True for an uncommitted upload. Azure lists it without an ETag, and Azurite without a type."""
    return not listed.etag or not (listed.size or listed.content_settings.content_type)


def _to_blob_entry(key: str, blob: BlobProperties) -> Entry:
    etag = (blob.etag or "").strip('"')
    if not etag or etag == "*" or " " in etag:
        raise AzureError("the answer has no ETag, so a late deletion could remove a newer blob")
    return Entry(
        key=key,
        etag=etag,
        size=blob.size or 0,
        is_versioned=bool(blob.version_id),
        wait=_find_wait(blob),
        described=describe_blob(blob),
    )


def _find_wait(blob: BlobProperties) -> Wait | None:
    if blob.lease.status == "locked":
        return LEASED
    if blob.has_legal_hold:
        return LEGAL_HOLD
    until = blob.immutability_policy.expiry_time
    return wait_for_retention(until.timestamp()) if until and until.timestamp() > time.time() else None
