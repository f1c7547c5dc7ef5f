"""The requests of a survey to a container (see `handlers/bucket_store.py`)."""

from collections.abc import AsyncGenerator, Sequence
from contextlib import AsyncExitStack, aclosing

from garbagetruck.base.object_stores import AZURE
from garbagetruck.cluster.handlers import convert_import_errors
from garbagetruck.cluster.handlers.azure.account import Account
from garbagetruck.cluster.handlers.azure.checks import PROBE_NAME, examine_containers
from garbagetruck.cluster.handlers.azure.looks import Looks
from garbagetruck.cluster.handlers.azure.undo import Undo, to_handle
from garbagetruck.cluster.handlers.bucket_store import RETRIES_MAX, BucketStore
from garbagetruck.cluster.handlers.buckets import Location
from garbagetruck.cluster.handlers.examining import Findings
from garbagetruck.survey.places.lister import ListedObject, Page
lazy from garbagetruck.cluster.handlers.azure.connection import Connection


def open_place(account: Account, container: str, prefix: str) -> BucketStore:
    return BucketStore(AzureClient(account, container), prefix)


class AzureClient:
    """Implements `BucketClient`."""

    store = AZURE

    def __init__(self, account: Account, container: str) -> None:
        self.bucket = container
        self.endpoint = account.url
        self._account = account
        self._opened = AsyncExitStack()

    async def open(self) -> None:
        with convert_import_errors():
            connection = Connection(self._account, [self.bucket], retries=RETRIES_MAX)
        self._connection = await self._opened.enter_async_context(connection)
        self._undo = Undo(connection)

    async def close(self) -> None:
        await self._opened.aclose()

    async def list_page(self, prefix: str, token: str, objects_max: int) -> Page:
        entries, next_token = await self._connection.list_page(self.bucket, prefix, ("metadata",), objects_max, token)
        return Page([each.described for each in entries if each.described], next_token or None)

    async def list_deleted(self, prefix: str) -> AsyncGenerator[list[tuple[ListedObject, str]]]:
        async with aclosing(self._undo.list_deleted(self.bucket, prefix)) as pages:
            async for page in pages:
                yield [(each.described, to_handle(each)) for each in page if each.described]

    async def find_undo_problem(self, prefix: str) -> str:
        return await self._undo.find_problem(Location(self.bucket, f"{prefix}{PROBE_NAME}-survey"))

    async def examine_rights(self, prefix: str, folders: Sequence[str], *, needs_undo: bool) -> Findings:
        del folders
        found = await examine_containers(self._connection, {self.bucket: (prefix or "*",)})
        untested = "write the place's record, or delete below each prefix"
        if needs_undo:
            untested += ", or bring a blob back"
        note = f"cannot tell whether the account may {untested}; `garbagetruck status` shows what fails"
        return Findings(warnings=[*found.problems, *found.warnings], notes=[note])

    async def read(self, key: str) -> bytes | None:
        return await self._connection.read(self.bucket, key)

    async def write(self, key: str, content: bytes) -> None:
        await self._connection.write(self.bucket, key, content)

    async def delete(self, key: str) -> None:
        for blob in (await Looks(self._connection).find_blobs(Location(self.bucket, key))).entries:
            await self._connection.delete(self.bucket, blob)

    async def delete_old_versions(self, key: str) -> None:
        await self._undo.delete_old_versions(Location(self.bucket, key))
