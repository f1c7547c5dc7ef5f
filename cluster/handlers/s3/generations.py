"""Lists and deletes the generations of objects, which are what Google Cloud Storage has in place of versions.

Google never reuses a generation's number, so a late deletion cannot remove a newer object (I5).
"""

from typing import override

from garbagetruck.cluster.handlers.s3.connection import Answer, Fields, StoreConnection
from garbagetruck.cluster.handlers.s3.errors import UnfencedError
from garbagetruck.cluster.handlers.s3.store import (
    PAGE_MAX,
    Deletion,
    ObjectVersion,
    Store,
    check_keys_have_prefix,
    require_bucket_name_in_listing,
)

_LISTING = "list_generations"


class GenerationStore(Store):
    """A `Store` for erasures at Google, which also finds and deletes the generations that are no longer live."""

    def __init__(self, connection: StoreConnection) -> None:
        super().__init__(connection, "gcs")

    @override
    async def find_by_key(
        self, bucket: str, key: str, limit: int, *, confirm: bool
    ) -> tuple[list[ObjectVersion], bool]:
        listed, more = await self.find_under_prefix(bucket, key, limit, confirm=confirm)
        found = [each for each in listed if each.key == key]
        return found, more and len(found) == len(listed)  # longer keys sort after this key

    @override
    async def find_under_prefix(
        self, bucket: str, prefix: str, limit: int, *, confirm: bool
    ) -> tuple[list[ObjectVersion], bool]:
        """Return the generations on the first page of a listing, and whether there may be more."""
        await self.yield_to_event_loop()
        arguments = {"prefix": prefix, "max-keys": str(min(limit, PAGE_MAX))}
        page = await self._connection.request(_LISTING, bucket, "", arguments)
        require_bucket_name_in_listing(_LISTING, page)
        found = check_keys_have_prefix(prefix, _LISTING, _parse_generations(page))
        return found[:limit], len(found) > limit or page.fields.get("IsTruncated") == "true"

    @override
    async def delete(self, bucket: str, found: ObjectVersion) -> Deletion:
        answer = await self.send_delete_request("delete_object", bucket, found.key, {"generation": found.version_id})
        return Deletion.MISSING if answer is None else Deletion.REMOVED


def _parse_generations(page: Answer) -> list[ObjectVersion]:
    return [_parse_generation(each) for each in (*page.entries["Version"], *page.entries["Contents"])]


def _parse_generation(listed: Fields) -> ObjectVersion:
    generation = listed.get("Generation") or listed.get("VersionId")  # Google has two formats for this listing
    if not generation:
        raise UnfencedError("the store lists objects without a generation, so their older copies cannot be erased")
    is_live = listed.get("IsLatest") != "false" and not listed.get("DeletedTime")
    return ObjectVersion(
        listed["Key"], listed["ETag"], int(listed["Size"]), listed["LastModified"], generation, is_latest=is_live
    )
