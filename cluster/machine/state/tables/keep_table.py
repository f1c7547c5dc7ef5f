"""FORMAT: the table of *keeps*, the records that a target is permanent and must not be deleted.

To save memory, names and targets are stored as 8-byte hashes (*fingerprints*) in packed blocks, with no Python object
for an individual keep. A block belongs to one namespace, and contains its keeps in the order in which they were made.
It also lists each parent folder of their targets once. A derived index maps the fingerprint of a name, target or folder
to the blocks that contain it.

The blocks of one namespace are always visited in ascending order of their numbers, so that every node finds the same
keeps first. This module only stores keeps. The rules about resources, memory budgets and time are in `keeping`.
"""

import struct
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple, override

from msgspec.structs import replace

from garbagetruck.cluster.machine.records import KeepBlock, Reading, ResourceKey
from garbagetruck.cluster.machine.state.tables.base import DigestSum
from garbagetruck.cluster.machine.state.tables.plain_tables import Table

FINGERPRINT_BYTES = 8
NOTHING = bytes(FINGERPRINT_BYTES)
"""An all-zero value that is stored where there is nothing to hash.

It replaces the target's hash if a resource has no cleanup, and the parent's hash for a top-level folder.
"""
KEEP = struct.Struct(">8s8s8sI")
"""The packed layout of a `Keep`: the 8-byte hashes of its name, target and folder, and its time in seconds."""
FOLDER = struct.Struct(">8s8s")
"""The packed layout of a folder entry: the 8-byte hashes of a folder and of its parent."""

KEEPS_PER_BLOCK_MAX = 256
# How many bytes of the memory budget are charged for one keep, one folder entry and one block. Each value includes the
# memory that the item uses in the index. These values determine which keeps are evicted, so they must be the same on
# every node.
KEEP_WEIGHT = 48
FOLDER_WEIGHT = 24
BLOCK_WEIGHT = 400
REPEATS_SOUGHT_MAX = 8
"""The most blocks that are searched for an earlier record when the same name and target are kept again.

If the search misses the earlier record, the resulting duplicate only wastes some memory.
"""
TARGETS_READ_MAX = 32
"""The most permanent targets that one lease protects from being made temporary again.

While a program holds a lease on a resource name, the targets that were made permanent under that name stay permanent.
If that name has more targets than this limit, only the most recently kept ones are protected.
"""


class Keep(NamedTuple):
    """The record that one target of a resource is permanent. `name`, `target` and `folder` are 8-byte hashes."""

    name: bytes
    target: bytes
    folder: bytes
    kept_s: int
    """When the target was made permanent, in whole seconds of cluster time."""


class BlockIndex:
    """A compact index from a fingerprint to the numbers of the blocks that may contain it.

    Each entry takes six bytes. The first two bytes of a fingerprint select a bucket. An entry in the bucket contains
    the next two bytes and the block number. The index is never rehashed, so its growth never stalls the node. With ten
    million keeps, a bucket has 1.8 KB.
    """

    PAIR = struct.Struct(">2sI")

    def __init__(self) -> None:
        self._buckets = [b""] * (1 << 16)

    def add(self, fingerprint: bytes, number: int) -> None:
        self._buckets[fingerprint[0] << 8 | fingerprint[1]] += self.PAIR.pack(fingerprint[2:], number)

    def remove(self, fingerprint: bytes, number: int) -> None:
        bucket_number = fingerprint[0] << 8 | fingerprint[1]
        bucket = self._buckets[bucket_number]
        size = self.PAIR.size
        start = _find_field_offset(bucket, self.PAIR.pack(fingerprint[2:], number), size)
        assert start >= 0, "every fingerprint of a block must be in the index"
        self._buckets[bucket_number] = bucket[:start] + bucket[start + size :]

    def __contains__(self, fingerprint: bytes) -> bool:
        """Return True if some block may contain this hash.

        False positives are possible, false negatives are not.
        """
        return fingerprint[2:4] in self._buckets[fingerprint[0] << 8 | fingerprint[1]]

    def candidate_block_numbers(self, fingerprint: bytes) -> Iterator[int]:
        """Yield the numbers of the blocks that may contain this hash, in the order in which they were added.

        Once the iteration has started, changes to the index do not affect it.
        """
        bucket = self._buckets[fingerprint[0] << 8 | fingerprint[1]]
        size = self.PAIR.size
        start = -size
        while (start := _find_field_offset(bucket, fingerprint[2:4], size, start + size)) >= 0:
            yield self.PAIR.unpack_from(bucket, start)[1]


def _find_field_offset(rows: bytes, field: bytes, size: int, start: int = 0) -> int:
    """Return the offset of `field` in the packed `rows`, or -1 if it is not found.

    Only the offsets `start`, `start + size`, `start + 2 * size` and so on count as matches.
    """
    found = rows.find(field, start)
    while found >= 0 and (found - start) % size:
        found = rows.find(field, found + 1)
    return found


def _block_contains_fingerprint(block: KeepBlock, fingerprint: bytes) -> bool:
    """Return True if the block contains this fingerprint as that of a folder, a name or a target."""
    return (
        _find_field_offset(block.folders, fingerprint, FOLDER.size) >= 0
        or _find_field_offset(block.keeps, fingerprint, KEEP.size) >= 0
        or _find_field_offset(block.keeps, fingerprint, KEEP.size, FINGERPRINT_BYTES) >= 0
    )


def _is_folder_unused(keeps: bytes, folders: bytes, folder: bytes) -> bool:
    """Return True if no entry in the packed `keeps` or `folders` lies directly in `folder`."""
    return (
        _find_field_offset(keeps, folder, KEEP.size, 2 * FINGERPRINT_BYTES) < 0
        and _find_field_offset(folders, folder, FOLDER.size, FINGERPRINT_BYTES) < 0
    )


def _fingerprints(block: KeepBlock) -> set[bytes]:
    """Return the fingerprints of all names, targets and folders in the block."""
    found = {each for keep in KEEP.iter_unpack(block.keeps) for each in keep[:2]}
    found.update(folder for folder, _ in FOLDER.iter_unpack(block.folders))
    return found - {NOTHING}


def unpack_keeps(block: KeepBlock) -> list[Keep]:
    """Unpack the keeps of a block, oldest first."""
    return list(map(Keep._make, KEEP.iter_unpack(block.keeps)))


class KeepTable(Table[int, KeepBlock]):
    """The table of all namespaces' kept targets, stored as packed blocks and keyed by block number."""

    ROWS_PER_PART_MAX = 32

    def __init__(self, digest: DigestSum, number: int) -> None:
        super().__init__(digest, number, KeepBlock, lambda each: each.number)
        self.counts: Counter[str] = Counter()
        """The number of keeps in each namespace."""
        self.weights: Counter[str] = Counter()
        """For each namespace, how many bytes of the memory budget its records of permanent targets use."""
        self.size_bytes = 0
        self._blocks: dict[str, dict[int, None]] = {}
        """The numbers of each namespace's blocks, in ascending order."""
        self._index: BlockIndex | None = None
        """The index from fingerprints to blocks.

        It is created with the first keep, because it takes half a megabyte.
        """

    # -- reading ----------------------------------------------------------------------------------------------

    def blocks_containing(self, fingerprint: bytes) -> Iterable[KeepBlock]:
        """Return the blocks that contain this hash of a name, target or folder.

        Every acquire calls this method, so the common case of no match quickly returns an empty tuple.
        """
        if self._index is None or fingerprint not in self._index:
            return ()
        found = map(self.rows.get, self._index.candidate_block_numbers(fingerprint))
        return (block for block in found if block is not None and _block_contains_fingerprint(block, fingerprint))

    def fingerprints_kept_under_name(self, name: bytes) -> set[bytes]:
        """Return the hashes of the targets that were kept under this resource name, and of their parent folders."""
        starts: deque[tuple[KeepBlock, int]] = deque(maxlen=TARGETS_READ_MAX)
        for block in deque(self.blocks_containing(name), maxlen=TARGETS_READ_MAX):
            start = -KEEP.size
            while (start := _find_field_offset(block.keeps, name, KEEP.size, start + KEEP.size)) >= 0:
                starts.append((block, start))
        found = {NOTHING}
        for block, start in starts:
            _, target, folder, _ = KEEP.unpack_from(block.keeps, start)
            found.add(target)
            while folder not in found:
                found.add(folder)
                folder = FOLDER.unpack_from(block.folders, _find_field_offset(block.folders, folder, FOLDER.size))[1]
        return found - {NOTHING}

    def find_within(self, namespace: str, target: bytes, folder: bytes) -> Iterator[Keep]:
        """Yield the namespace's records of permanent targets that equal `target` or lie anywhere under `folder`.

        Duplicates are possible. Blocks that contain `target` are searched first.
        """
        for fingerprint in target, folder:
            for block in (each for each in self.blocks_containing(fingerprint) if each.namespace == namespace):
                for position in _find_keep_positions_within(block, target, folder):
                    yield Keep._make(KEEP.unpack_from(block.keeps, position * KEEP.size))

    def oldest(self, namespace: str) -> KeepBlock:
        """Return the namespace's oldest block. The namespace must have at least one."""
        return self.rows[next(iter(self._blocks[namespace]))]

    # -- changing ---------------------------------------------------------------------------------------------

    def add(self, namespace: str, keep: Keep, folders: Sequence[bytes]) -> None:
        """Append a record that a target is permanent. It replaces an earlier record with the same name and target.

        `folders` contains the hashes of the target's parent folders, nearest first.
        """
        self.discard_by_name_and_target(keep.name, keep.target)
        numbers = self._blocks.get(namespace)
        block = self.rows[next(reversed(numbers))] if numbers else None
        if block is None or len(block.keeps) == KEEPS_PER_BLOCK_MAX * KEEP.size:
            block = KeepBlock(self._newest_block_number() + 1, namespace, b"", b"")
        index = self._index = self._index or BlockIndex()
        fingerprints = {keep.name, keep.target} - {NOTHING}
        unindexed = [each for each in fingerprints if each not in index or not _block_contains_fingerprint(block, each)]
        folder_rows = block.folders
        for folder, parent in zip(folders, (*folders[1:], NOTHING), strict=False):
            if _find_field_offset(folder_rows, folder, FOLDER.size) >= 0:
                break  # the block already lists this folder, and therefore all of its parents
            folder_rows += FOLDER.pack(folder, parent)
            unindexed.append(folder)
        for each in unindexed:
            index.add(each, block.number)
        self.put(block.number, replace(block, keeps=block.keeps + KEEP.pack(*keep), folders=folder_rows))

    def discard_by_name_and_target(self, name: bytes, target: bytes) -> None:
        """Remove the record that this target was made permanent under this name.

        Only the first `REPEATS_SOUGHT_MAX` blocks that contain the name are searched.
        """
        for block in islice(self.blocks_containing(name), REPEATS_SOUGHT_MAX):
            if (start := _find_field_offset(block.keeps, name + target, KEEP.size)) >= 0:
                self._remove(block, start)
                return

    def discard_within(self, namespace: str, target: bytes, folder: bytes, limit: int) -> list[Keep]:
        """Remove and return up to `limit` of the namespace's keeps whose target is `target` or lies under `folder`."""
        removed: list[Keep] = []
        for fingerprint in target, folder:
            for block in (each for each in self.blocks_containing(fingerprint) if each.namespace == namespace):
                positions = islice(reversed(_find_keep_positions_within(block, target, folder)), limit - len(removed))
                removed += [self._remove(self.rows[block.number], each * KEEP.size) for each in positions]
                if len(removed) == limit:
                    return removed
        return removed

    def rename(self, name: bytes, new_name: bytes) -> None:
        """Replace the name hash `name` with `new_name` in all records of permanent targets that have it."""
        for block in self.blocks_containing(name):
            assert self._index is not None, "the index must be built once the table has a block"
            if not _block_contains_fingerprint(block, new_name):
                self._index.add(new_name, block.number)
            self._index.remove(name, block.number)
            keeps = (each._replace(name=new_name) if each.name == name else each for each in unpack_keeps(block))
            self.put(block.number, replace(block, keeps=b"".join(KEEP.pack(*each) for each in keeps)))

    def evict(self, block: KeepBlock) -> None:
        """Remove a whole block from the table and from the index."""
        assert self._index is not None, "the index must be built once the table has a block"
        for each in _fingerprints(block):
            self._index.remove(each, block.number)
        self.pop(block.number)

    def _remove(self, block: KeepBlock, start: int) -> Keep:
        """Remove and return the keep at byte offset `start`.

        Also remove the folder entries that no other keep needs.
        """
        assert self._index is not None, "the index must be built once the table has a block"
        keep = Keep._make(KEEP.unpack_from(block.keeps, start))
        keeps = block.keeps[:start] + block.keeps[start + KEEP.size :]
        folders = block.folders
        removed_fingerprints = {keep.name, keep.target} - {NOTHING}
        folder = keep.folder
        while folder != NOTHING and _is_folder_unused(keeps, folders, folder):
            removed_fingerprints.add(folder)
            position = _find_field_offset(folders, folder, FOLDER.size)
            folder = FOLDER.unpack_from(folders, position)[1]
            folders = folders[:position] + folders[position + FOLDER.size :]
        updated = replace(block, keeps=keeps, folders=folders)
        for each in removed_fingerprints:
            if not _block_contains_fingerprint(updated, each):
                self._index.remove(each, block.number)
        if keeps:
            self.put(block.number, updated)
        else:
            self.pop(block.number)
        return keep

    def _newest_block_number(self) -> int:
        return next(reversed(self.rows), 0)

    # -- rows -------------------------------------------------------------------------------------------------

    def bulk_load(self, rows: Sequence[KeepBlock]) -> None:
        """Load blocks from a snapshot, and raise ValueError if one is malformed.

        Call `finish_loading` after the last block.
        """
        for row in rows:
            has_partial_entry = len(row.keeps) % KEEP.size or len(row.folders) % FOLDER.size
            if has_partial_entry or not row.keeps or not self._newest_block_number() < row.number < 1 << 32:
                raise ValueError(f"block {row.number} of the keeps is malformed, or out of order")
            self.put(row.number, row)

    def finish_loading(self) -> None:
        """Build the index for the blocks that `bulk_load` loaded. Code that only inspects a snapshot can skip this."""
        for block in self.rows.values():
            index = self._index = self._index or BlockIndex()
            for each in _fingerprints(block):
                index.add(each, block.number)

    @override
    def put(self, key: int, record: KeepBlock) -> None:
        if (old := self.rows.get(key)) is not None:
            self._adjust_totals(old, -1)
        self._adjust_totals(record, 1)
        self._blocks.setdefault(record.namespace, {})[key] = None
        super().put(key, record)

    @override
    def pop(self, key: int) -> KeepBlock:
        record = super().pop(key)
        self._adjust_totals(record, -1)
        name = record.namespace
        del self._blocks[name][key]
        if not self._blocks[name]:
            del self._blocks[name], self.counts[name], self.weights[name]
        return record

    def _adjust_totals(self, block: KeepBlock, sign: int) -> None:
        """Add a block's keeps and bytes to the totals if `sign` is 1, or subtract them if it is -1."""
        count = len(block.keeps) // KEEP.size
        weight = BLOCK_WEIGHT + KEEP_WEIGHT * count + FOLDER_WEIGHT * (len(block.folders) // FOLDER.size)
        self.counts[block.namespace] += sign * count
        self.weights[block.namespace] += sign * weight
        self.size_bytes += sign * weight


def _find_keep_positions_within(block: KeepBlock, target: bytes, folder: bytes) -> list[int]:
    """Return the positions of the block's records whose target is `target` or lies anywhere under `folder`."""
    parents = dict(FOLDER.iter_unpack(block.folders))

    def is_in_folder(each: bytes) -> bool:
        for _ in parents:  # limit the iterations, because hash collisions could create a cycle of parents
            if each in (folder, NOTHING):
                break
            each = parents[each]
        return each == folder

    is_kept_folder = folder in parents
    return [
        position
        for position, (_, keep_target, keep_folder, _) in enumerate(KEEP.iter_unpack(block.keeps))
        if keep_target == target or (is_kept_folder and is_in_folder(keep_folder))
    ]


class ReadingTable(Table[ResourceKey, Reading]):
    """The resources whose holders are reading kept targets.

    `readers` counts these resources for each hash of such a target, or of a folder that contains one.
    """

    def __init__(self, digest: DigestSum, number: int) -> None:
        super().__init__(digest, number, Reading, lambda each: (each.namespace, each.name))
        self.readers: Counter[bytes] = Counter()

    @override
    def put(self, key: ResourceKey, record: Reading) -> None:
        self.discard(key)
        self.readers.update(record.fingerprints)
        super().put(key, record)

    @override
    def pop(self, key: ResourceKey) -> Reading:
        record = super().pop(key)
        for each in record.fingerprints:
            self.readers[each] -= 1
            if not self.readers[each]:
                del self.readers[each]
        return record
