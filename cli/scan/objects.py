"""Adapts an S3 bucket's prefix to the `Store` interface of `scan`. Names are full object keys."""

import sys
from collections.abc import Collection, Iterator
from urllib.parse import quote, unquote

from typing_extensions import override

from garbagetruck.cli.listings import Row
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
        self.origin = f"the store {bucket.endpoint}"

    @override
    def rows(self) -> Iterator[Row]:
        return self._bucket.rows()

    @override
    def can_verify_target(self, target: str) -> bool:
        return target.startswith("s3:")

    @override
    def name_to_key(self, name: str) -> str:
        return quote(name)

    @override
    def key_to_name(self, key: str) -> str:
        return unquote(key)

    @override
    def describe_mismatch(self, base: str) -> str:
        if self._bucket.is_target_of("key", f"{base}key"):
            return ""
        return f"names are whole keys, so write --cleanup 'HANDLER,bucket={self._bucket.name}:key={{key}}'"

    @override
    def describe_uncertainty(self, base: str) -> str:
        return (
            ""
            if base
            else "the handler is not an `s3` handler, so it may delete something other than the scanned objects"
        )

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
