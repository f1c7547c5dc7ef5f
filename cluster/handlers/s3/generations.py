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
        """Return up to `limit` generations, and whether there may be more."""
        found: list[ObjectVersion] = []
        arguments = {"prefix": prefix, "max-keys": str(min(limit, PAGE_MAX))}
        while True:
            await self.yield_to_event_loop()
            page = await self._connection.request(_LISTING, bucket, "", arguments)
            require_bucket_name_in_listing(_LISTING, page)
            listed = check_keys_have_prefix(prefix, _LISTING, _parse_generations(page))
            has_more = page.fields.get("IsTruncated") == "true"
            if has_more and (not listed or listed[-1:] == found[-1:]):  # The listing does not advance.
                return found, True
            found += listed
            if not has_more or len(found) >= limit:
                return found[:limit], has_more or len(found) > limit
            arguments |= _build_markers(page, listed[-1])

    @override
    async def delete(self, bucket: str, found: ObjectVersion) -> Deletion:
        answer = await self.send_delete_request("delete_object", bucket, found.key, {"generation": found.version_id})
        return Deletion.MISSING if answer is None else Deletion.REMOVED


def _build_markers(page: Answer, last: ObjectVersion) -> Fields:
    """Return the arguments that continue a listing after `last`, in the format that the page has."""
    if "NextKeyMarker" in page.fields:
        return {"key-marker": last.key, "version-id-marker": last.version_id}
    return {"marker": last.key, "generation-marker": last.version_id}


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
