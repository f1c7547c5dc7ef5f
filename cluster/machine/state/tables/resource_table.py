"""The table of resources.

Resources are stored encoded, as the bytes that the digest and snapshots use, because they are seldom read and objects
would take three times the memory. The rows are keyed by generation. A separate map leads from each name to its
generation, so indexes need to store only that number.
"""

import re
import unicodedata
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice, takewhile
from operator import attrgetter
from typing import override

import msgspec
import xxhash

from garbagetruck.cluster.machine.records import Labels, Resource, ResourceKey
from garbagetruck.cluster.machine.state.indexes import HashedNumbers, SortedSets
from garbagetruck.cluster.machine.state.tables.base import BACKLOG_MAX, BaseTable, DigestSum, encode, sum_of_hashes
from garbagetruck.cluster.machine.state.tables.resource_rows import ResourceRows
from garbagetruck.cluster.machine.state.tables.sizes import ROW_BYTES
from garbagetruck.cluster.machine.state.tables.views import TableView

_DOUBLED_SLASHES = re.compile(r"(?<!:)//+")
_DOT_SEGMENTS = re.compile(r"(?<![^/])\./")
_decode = msgspec.msgpack.Decoder(Resource).decode
_name = attrgetter("name")
_hash_bytes = xxhash.xxh3_64_intdigest

NO_NAMES: Mapping[str, int] = {}
DECODED_BYTES_MAX = 2 << 20
"""The size limit of the cache of decoded resources, measured by their encoded size. Above it, the cache is cleared.

About 10,000 typical resources fit.
"""
UNWRITTEN_MAX = 1_024
"""How many changed resources may wait to be encoded.

Once this many are waiting, they are encoded after the current log entry has been applied. Encoding this many resources
stalls the event loop for a few milliseconds.
"""


class ResourceTable(BaseTable):
    """The table of resources, keyed by (namespace, name). Returned records are immutable, so callers may retain them.

    Most resources change several times and are removed within seconds. Recently used resources are therefore cached as
    objects, and a short-lived version of a resource is usually never encoded.
    """

    VIEW_IS_WRITTEN = True

    def __init__(self, digest: DigestSum, number: int) -> None:
        super().__init__(digest, number, msgspec.Raw)
        self._generations: dict[str, dict[str, int]] = {}
        """The generation of each resource, by namespace and name."""
        self._names: SortedSets[str, str] = SortedSets()
        """The sorted resource names of each namespace, for searches by prefix."""
        self._lookalikes = HashedNumbers()
        """An index for finding similar names: the hash of a normalised name -> the generation of one resource.

        Only resources whose name differs from its normalised form are indexed.
        """
        self._rows = ResourceRows()
        self._length = 0
        self._size_bytes = 0
        self._decoded: dict[ResourceKey, Resource] = {}
        """The cache of recently read or stored resources. It includes every resource in `_new` and `_changed`."""
        self._decoded_bytes = 0
        self._new: dict[int, Resource] = {}
        """The resources that have no encoded row yet, and are not in `_names` yet, by generation."""
        self._changed: dict[int, Resource] = {}
        """The resources whose encoded row is out of date, by generation."""
        self._gone: list[Resource] = []
        """The removed resources whose encoded row and entry in `_names` have yet to be deleted."""

    @property
    def size_bytes(self) -> int:
        """The estimated memory of the table."""
        self.flush_pending()
        return self._size_bytes

    def __len__(self) -> int:
        return self._length

    def __contains__(self, key: ResourceKey) -> bool:
        return key[1] in self._generations.get(key[0], ())

    def __iter__(self) -> Iterator[ResourceKey]:
        """Iterate over the resources' keys in order of creation."""
        return (key for key, _ in self.items())

    def get(self, key: ResourceKey) -> Resource | None:
        return self._decoded.get(key) or self._load_into_cache(key)

    def __getitem__(self, key: ResourceKey) -> Resource:
        resource = self._decoded.get(key) or self._load_into_cache(key)
        if resource is None:
            raise KeyError(key)
        return resource

    def _load_into_cache(self, key: ResourceKey) -> Resource | None:
        """Decode a resource, add it to the cache and return it. Return None if the resource does not exist."""
        generation_by_name = self._generations.get(key[0], NO_NAMES)
        if key[1] not in generation_by_name:
            return None
        if self._decoded_bytes > DECODED_BYTES_MAX:
            self._clear_cache()
        row = self._rows.at(generation_by_name[key[1]])
        self._decoded_bytes += len(row)
        resource = self._decoded[key] = _decode(row)
        return resource

    def _clear_cache(self) -> None:
        self.flush_pending()
        self._decoded = {}
        self._decoded_bytes = 0

    def get_by_generation(self, generation: int) -> Resource:
        """Return the resource with this generation, which must exist."""
        self.flush_pending()
        return _decode(self._rows.at(generation))

    def iter_by_generations(
        self, generations: Iterable[int], prefix: str = "", labels: Labels = ()
    ) -> Iterator[tuple[int, Resource | None]]:
        """Iterate over (generation, resource) for the given generations. Do not modify the table while iterating.

        `prefix` and `labels` are a rough filter that saves decoding: the resource is None if its encoded row cannot
        match them. The caller must still check the other resources against the filter.
        """
        self.flush_pending()
        part = encode(labels[0]) if labels else prefix.encode()
        return ((each, _decode(row) if part in row else None) for each, row in self._rows.iter_by_numbers(generations))

    def find_containing_text(self, text: str) -> list[Resource]:
        """Return the resources whose encoded row contains this text, oldest first.

        Only the matching rows are decoded.
        """
        self.flush_pending()
        part = text.encode()
        return [_decode(row) for _, row in self._rows.after(0) if part in row]

    def find_generations_by_prefix(self, namespace: str, prefix: str, most: int) -> list[int] | None:
        """Return the generations of the resources whose names begin with `prefix`, or None if more than `most` do.

        The order of the result is unspecified.
        """
        self._flush_additions_and_removals()
        generation_by_name = self._generations.get(namespace, {})
        longer = takewhile(lambda name: name.startswith(prefix), self._names.after(namespace, prefix))
        names = [prefix] if prefix in generation_by_name else []
        names += islice(longer, most + 1)
        return [generation_by_name[name] for name in names] if len(names) <= most else None

    def find_similar_name(self, namespace: str, name: str) -> str:
        """Return the name of another resource that is easily confused with `name`, or "" if there is none.

        The result is only a hint for users. It depends on the node's Unicode version, so it must never affect how a log
        entry is applied.
        """
        normalized = _normalize_name(name)
        if normalized != name and (namespace, normalized) in self:
            return normalized
        generation = self._lookalikes.get(_hash_name(namespace, normalized))
        if generation is None or generation == self._find_generation((namespace, name)):
            return ""
        other = self.get_by_generation(generation)
        is_match = (other.namespace, _normalize_name(other.name)) == (namespace, normalized)
        return other.name if is_match else ""

    def values(self) -> Iterator[Resource]:
        return (resource for _, resource in self.after(0))

    def items(self) -> Iterator[tuple[ResourceKey, Resource]]:
        return (((each.namespace, each.name), each) for _, each in self.after(0))

    def put(self, key: ResourceKey, resource: Resource) -> None:
        """Add a resource, or replace it with a later revision of the same generation."""
        generation = resource.generation
        if key in self._decoded or self._load_into_cache(key):
            if generation in self._new:
                self._new[generation] = resource
            else:
                self._changed[generation] = resource
        else:
            namespace, name = key
            self._generations.setdefault(namespace, {})[name] = generation
            self._new[generation] = resource
            self._length += 1
            if (normalized := _normalize_name(name)) != name:
                self._lookalikes.add(_hash_name(namespace, normalized), generation)
        self._decoded[key] = resource
        self._digest.lagging.add(self)

    @override
    def flush_pending(self) -> None:
        self._flush_additions_and_removals()
        if self._changed:
            changed = self._changed
            self._changed = {}
            rows = [encode(each.fields_to_write()) for each in changed.values()]
            old_rows = list(map(self._rows.replace, changed, map(_name, changed.values()), rows, strict=False))
            self._update_size_digest_and_view(changed, old_rows, rows)

    @override
    def flush_if_needed(self) -> None:
        if len(self._changed) >= UNWRITTEN_MAX:
            self.flush_pending()
        elif len(self._new) + len(self._gone) >= BACKLOG_MAX:
            self._flush_additions_and_removals()
        if self._decoded_bytes > DECODED_BYTES_MAX:
            self._clear_cache()

    def _flush_additions_and_removals(self) -> None:
        """Delete the rows of removed resources, and then encode and store the new resources.

        The removals come first, because a new resource may have the name of a removed one.
        """
        if self._gone:
            gone = self._gone
            self._gone = []
            numbers = [each.generation for each in gone]
            self._update_size_digest_and_view(numbers, list(map(self._rows.remove, numbers)), [])
            for each in gone:
                self._names.remove(each.namespace, each.name)
                if self._view is not None:
                    self._view.mark_removed(each.generation)
        if self._new:
            new = self._new
            self._new = {}
            rows = [encode(each.fields_to_write()) for each in new.values()]
            self._rows.extend(list(new), map(_name, new.values()), rows)
            self._update_size_digest_and_view((), [], rows)
            for each in new.values():
                self._names.add(each.namespace, each.name)

    def _update_size_digest_and_view(self, numbers: Iterable[int], old: Sequence[bytes], new: Sequence[bytes]) -> None:
        """Update the table's size, the state's hash and any open view, after encoded rows were removed or stored.

        `old` are the removed rows, `numbers` are their generations, and `new` are the stored rows.
        """
        if self._view is not None:
            for number, row in zip(numbers, old, strict=True):
                self._view.save_before_replace(number, msgspec.Raw(row))
        growth = sum(map(len, new)) - sum(map(len, old))
        self._decoded_bytes += growth
        self._size_bytes += growth + ROW_BYTES * (len(new) - len(old))
        self._digest.total += sum_of_hashes(new, self._salt) - sum_of_hashes(old, self._salt)

    def bulk_load(self, keys: Sequence[ResourceKey], generations: Sequence[int], rows: Sequence[bytes]) -> None:
        """Add many encoded resources from a snapshot, sorted by generation.

        Raises ValueError if a name appears twice.
        """
        table = self._generations
        filled = [table.setdefault(namespace, {}) for namespace in {namespace for namespace, _ in keys}]
        before = sum(map(len, filled))
        for (namespace, name), generation in zip(keys, generations, strict=True):
            table[namespace][name] = generation
            if (normalized := _normalize_name(name)) != name:
                self._lookalikes.add(_hash_name(namespace, normalized), generation)
        if sum(map(len, filled)) != before + len(keys):
            raise ValueError("a resource appears twice")
        self._digest.total += sum_of_hashes(rows, self._salt)
        self._rows.bulk_load(generations, rows)
        self._length += len(rows)
        self._size_bytes += ROW_BYTES * len(rows) + sum(map(len, rows))

    def finish_loading(self) -> None:
        """Build the index of names. Call this after the last `bulk_load`, and before any other change."""
        self._names = SortedSets()
        for namespace, generation_by_name in self._generations.items():
            self._names.extend(namespace, sorted(generation_by_name))

    def pop(self, key: ResourceKey) -> Resource:
        resource = self[key]
        generation = resource.generation
        namespace, name = key
        generation_by_name = self._generations[namespace]
        del generation_by_name[name], self._decoded[key]
        normalized = _normalize_name(name)
        if normalized != name and self._lookalikes.get(_hash_name(namespace, normalized)) == generation:
            self._lookalikes.remove(_hash_name(namespace, normalized))
        if not generation_by_name:
            del self._generations[namespace]
        if not self._new.pop(generation, None):
            self._changed.pop(generation, None)
            self._gone.append(resource)
            self._digest.lagging.add(self)
        self._length -= 1
        return resource

    def last(self) -> int:
        """Return the highest generation for which an encoded row was ever stored, or 0 if there was none."""
        return self._rows.last()

    def after(self, generation: int) -> Iterator[tuple[int, Resource]]:
        """Iterate over (generation, resource) after `generation`, in order. Do not modify the table meanwhile."""
        self.flush_pending()
        return ((number, _decode(row)) for number, row in self._rows.after(generation))

    @override
    def view(self) -> TableView[bytes, msgspec.Raw]:
        return self._open_view(self._rows, msgspec.Raw)

    def _find_generation(self, key: ResourceKey) -> int | None:
        generation_by_name = self._generations.get(key[0])
        return None if generation_by_name is None else generation_by_name.get(key[1])


def _normalize_name(name: str) -> str:
    """Normalise a resource name by removing the differences that people easily overlook.

    These are case, Unicode form, doubled slashes, `./` segments, and leading or trailing slashes and spaces.
    """
    name = name.lower() if name.isascii() else unicodedata.normalize("NFKC", name).casefold()
    if "./" in name:
        name = _DOT_SEGMENTS.sub("", name)
    if "//" in name:
        name = _DOUBLED_SLASHES.sub("/", name)
    return name.strip("/ ")


def _hash_name(namespace: str, name: str) -> int:
    return _hash_bytes(f"{namespace}/{name}".encode())
