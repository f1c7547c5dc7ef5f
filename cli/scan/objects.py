"""Adapts a bucket's prefix to the `Store` interface of `scan`. Names are full object keys."""

import sys
from collections.abc import Collection, Iterator
from typing import override
from urllib.parse import quote, unquote

from garbagetruck.base.object_stores import is_object_target
from garbagetruck.cli.listings.rows import BUCKET, Row
from garbagetruck.cli.scan.bucket import exit_if_bucket_fails
from garbagetruck.cli.scan.inventory import parent_folders
from garbagetruck.cli.scan.stores import UNCHANGED, Store
from garbagetruck.survey.places.bucket import BucketPlace

LOOKUPS_MAX = 100
"""The most names that are rechecked one by one. For more names, listing the prefix again is usually faster."""


class Objects(Store):
    recheck_batch_max = sys.maxsize

    def __init__(self, place: BucketPlace) -> None:
        self.place = place
        self.prefix = place.prefix
        self.fields = frozendict({BUCKET: place.bucket, place.lister.store.bucket_word: place.bucket})
        self.origin = f"the store {place.lister.endpoint}"

    @override
    def rows(self) -> Iterator[Row]:
        with exit_if_bucket_fails():
            for line, each in enumerate(self.place.list_objects(), 1):
                yield Row(line, each.key, each.size, each.modified_s, self.fields)

    def is_target_of(self, key: str, target: str) -> bool:
        """Return True if a cleanup's canonical target names the object with this key.

        If the lister does not know its service, buckets with the same name on two servers are treated as the same.
        """
        lister = self.place.lister
        if not target.startswith(lister.store.target_start):
            return False
        service, *segments = map(unquote, target.removeprefix(lister.store.target_start).split("/"))
        return lister.service in ("", service) and segments == [self.place.bucket, *key.split("/")]

    @override
    def can_verify_target(self, target: str) -> bool:
        return is_object_target(target)

    @override
    def name_to_key(self, name: str) -> str:
        return quote(name)

    @override
    def key_to_name(self, key: str) -> str:
        return unquote(key)

    @override
    def describe_mismatch(self, base: str) -> str:
        store = self.place.lister.store
        service = self.place.lister.service
        if self.is_target_of("key", f"{base}key"):
            return ""
        if not base.startswith(store.target_start):
            return f"name a handler of the kind `{store.kind}`"
        if service and not base.startswith(f"{store.target_start}{service}/"):
            return f"the scan lists the account {service!r}, so name its handler, or scan the handler's account"
        bucket = f"{store.bucket_word}={self.place.bucket}"
        return f"names are whole keys, so write --cleanup 'HANDLER,{bucket}:key={{key}}'"

    @override
    def describe_uncertainty(self, base: str) -> str:
        if base:
            return ""
        kind = self.place.lister.store.kind
        return f"the handler is not an `{kind}` handler, so it may delete something other than the scanned objects"

    @override
    def fetch_change_times(self, names: Collection[str]) -> Iterator[tuple[str, float | None]]:
        if len(names) <= LOOKUPS_MAX:
            for name in names:
                with exit_if_bucket_fails():
                    found = self.place.find_object(name)
                if found:
                    yield name, found.modified_s if found.key == name else UNCHANGED
            return
        for row in self.rows():
            yield row.name, row.modified_s
            yield from ((each, UNCHANGED) for each in parent_folders(row.name) if each)
