"""A bucket's prefix as a store. Names are whole keys."""

import sys
from collections.abc import Collection, Iterator
from urllib.parse import quote, unquote

from typing_extensions import override

from garbagetruck.cli.listings import Row
from garbagetruck.cli.scan.bucket import Bucket
from garbagetruck.cli.scan.inventory import folders_above
from garbagetruck.cli.scan.stores import UNCHANGED, Store

LOOKUPS_MAX = 100
"""For more names, listing the prefix again is usually faster than asking for each."""


class Objects(Store):
    names_per_look_max = sys.maxsize

    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket
        self.prefix = bucket.prefix
        self.origin = f"the store {bucket.endpoint}"

    @override
    def rows(self) -> Iterator[Row]:
        return self._bucket.rows()

    @override
    def can_judge(self, target: str) -> bool:
        return target.startswith("s3:")

    @override
    def key_of(self, name: str) -> str:
        return quote(name)

    @override
    def name_of(self, key: str) -> str:
        return unquote(key)

    @override
    def mismatch(self, base: str) -> str:
        if self._bucket.is_target_of("key", f"{base}key"):
            return ""
        return f"names are whole keys, so write --cleanup 'HANDLER,bucket={self._bucket.name}:key={{key}}'"

    @override
    def doubt(self, base: str) -> str:
        return "" if base else "the handler is no `s3` handler, so its targets may be other things"

    @override
    def look_again(self, names: Collection[str]) -> Iterator[tuple[str, float | None]]:
        if len(names) <= LOOKUPS_MAX:
            for name in names:
                if row := self._bucket.look(name):
                    yield name, row.modified_s if row.name == name else UNCHANGED
            return
        for row in self._bucket.rows():
            yield row.name, row.modified_s
            yield from ((each, UNCHANGED) for each in folders_above(row.name) if each)
