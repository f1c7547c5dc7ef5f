"""Adapts a bucket's prefix to the `Store` interface of `scan`. Names are full object keys."""

import sys
from collections.abc import Collection, Iterator
from typing import override
from urllib.parse import quote, unquote

from garbagetruck.base.object_stores import is_object_target
from garbagetruck.cli.listings.rows import Row
from garbagetruck.cli.scan.bucket import Bucket
from garbagetruck.cli.scan.inventory import parent_folders
from garbagetruck.cli.scan.stores import UNCHANGED, Store

LOOKUPS_MAX = 100
"""The most names that are rechecked one by one. For more names, listing the prefix again is usually faster."""


class Objects(Store):
    recheck_batch_max = sys.maxsize

    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket
        self.prefix = bucket.prefix
        self.fields = bucket.fields
        self.origin = f"the store {bucket.endpoint}"

    @override
    def rows(self) -> Iterator[Row]:
        return self._bucket.rows()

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
        bucket = self._bucket
        store = bucket.store
        if bucket.is_target_of("key", f"{base}key"):
            return ""
        if not base.startswith(store.target_start):
            return f"name a handler of the kind `{store.kind}`"
        if bucket.service and not base.startswith(f"{store.target_start}{bucket.service}/"):
            return f"the scan lists the account {bucket.service!r}, so name its handler, or scan the handler's account"
        return f"names are whole keys, so write --cleanup 'HANDLER,{store.bucket_word}={bucket.name}:key={{key}}'"

    @override
    def describe_uncertainty(self, base: str) -> str:
        if base:
            return ""
        kind = self._bucket.store.kind
        return f"the handler is not an `{kind}` handler, so it may delete something other than the scanned objects"

    @override
    def fetch_change_times(self, names: Collection[str]) -> Iterator[tuple[str, float | None]]:
        if len(names) <= LOOKUPS_MAX:
            for name in names:
                if row := self._bucket.find_object(name):
                    modified_s = row.modified_s if row.name == name else UNCHANGED
                    yield name, modified_s
            return
        for row in self._bucket.rows():
            yield row.name, row.modified_s
            yield from ((each, UNCHANGED) for each in parent_folders(row.name) if each)
