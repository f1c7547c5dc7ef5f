"""The undo of deletions in a place: an object is hidden behind a delete marker, and comes back without it (I19).

Invariants:

- Only delete markers are deleted here, each by an id that no later write can get. So a newer object is never touched,
  and an object comes back with its own version id, time, metadata and tags.
- Only a key's newest data comes back.
"""

from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from fnmatch import fnmatchcase

from garbagetruck.cluster.handlers.s3.connection import GOOGLE_SERVER, StoreConnection
from garbagetruck.cluster.handlers.s3.errors import StoreError
from garbagetruck.cluster.handlers.s3.options import Place, S3Options
from garbagetruck.cluster.handlers.s3.probes import Probes, make_probe_key
from garbagetruck.cluster.handlers.s3.store import NULL_VERSION, PAGE_MAX, ObjectVersion, Store

MARKERS_MAX = 100
"""The most delete markers that are removed from one key. Each repeated deletion adds one."""

_AT_GOOGLE = "the handler brings nothing back at Google Cloud Storage; use another store"


class Undo:
    """Tests and performs the undo in the buckets of one store. Its methods raise `StoreError`."""

    def __init__(self, connection: StoreConnection, options: S3Options) -> None:
        self._connection = connection
        self._options = options
        self._store = Store(connection, "version")

    async def find_problem(self, bucket: str, key: str) -> str:
        """Return why deleting this key, or any below this prefix, would now be final. Return "" if it would not."""
        if self._options.is_for_google:
            return _AT_GOOGLE
        try:
            answer = await self._connection.request("get_bucket_versioning", bucket)
        except StoreError as error:
            if error.retryable:
                raise
            return "the store keeps no versions; use another store"
        if answer.headers.get("server") == GOOGLE_SERVER:
            return _AT_GOOGLE
        if answer.fields.get("Status") != "Enabled":
            return f"the bucket {bucket} keeps no versions now; enable its versioning"
        if answer.fields.get("MfaDelete") == "Enabled":
            return f"the bucket {bucket} has MFA delete, which keeps its delete markers; turn that off"
        for excluded in (each.get("Prefix", "") for each in answer.entries["ExcludedPrefixes"]):  # only MinIO has them
            if fnmatchcase(key, excluded.replace("[", "[[]") + "*"):
                return f"the bucket {bucket} excludes {excluded!r} from its versioning; remove that exclusion"
        return ""

    async def require_rights(self, bucket: str, prefix: str) -> None:
        """Send the requests that bringing an object back takes, for a key that does not exist."""
        key = make_probe_key(prefix)
        await self._store.list_versions(bucket, key, 1)
        probes = Probes(self._connection, self._store, self._options)
        await probes.delete_reserved_key(bucket, key, {"versionId": NULL_VERSION})

    async def list_hidden(self, bucket: str, prefix: str) -> AsyncGenerator[list[ObjectVersion]]:
        """Yield, page by page, the newest data of each key whose latest version is a delete marker."""
        hidden: set[str] = set()
        async with aclosing(self._store.iter_versions(bucket, prefix)) as pages:
            async for page in pages:
                hidden.update(each.key for each in page if _is_removable_marker(each))
                newest = {each.key: each for each in reversed(page) if each.key in hidden and not each.is_marker}
                hidden.difference_update(newest)
                yield list(newest.values())

    async def bring_back(self, place: Place, version_id: str, may_proceed: Callable[[], bool]) -> bool:
        """Remove the delete markers above a version. Return True if it has thereby become the current one."""
        for removed in range(MARKERS_MAX + 1):
            versions, _ = await self._store.find_by_key(place.bucket, place.key, PAGE_MAX, confirm=False)
            newest = next((each for each in versions if not each.is_marker), None)
            if newest is None or newest.version_id != version_id:
                return False
            marker = next(filter(_is_removable_marker, versions), None)
            if marker is None or not may_proceed():
                return newest.is_latest and removed > 0
            await self._store.delete(place.bucket, marker)
        raise StoreError(f"{place.key!r} has more than {MARKERS_MAX} delete markers; remove them yourself")


def _is_removable_marker(version: ObjectVersion) -> bool:
    """While versioning is suspended, a new object replaces the marker `null`, and would be deleted in its place."""
    return version.is_marker and version.is_latest and version.version_id != NULL_VERSION
