"""FORMAT: the table of keeps. It holds fingerprints in packed blocks, with no Python object for a keep.

A block belongs to one namespace, and holds its keeps in the order in which they were made. It also lists every folder
above their targets, once. One derived index leads from a fingerprint of any kind to the blocks that contain it.

The blocks of one namespace are always visited by rising number, so every node finds the same keeps first. This module
knows nothing of resources, budgets or time: see `keeps`.
"""

import struct
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

from msgspec.structs import replace
from typing_extensions import override

from garbagetruck.cluster.machine.model import KeepBlock, Reading, ResourceKey
from garbagetruck.cluster.machine.tables import DigestSum, Table

FINGERPRINT_BYTES = 8
NOTHING = bytes(FINGERPRINT_BYTES)
"""Stands for the target of a resource without a cleanup, and for the parent of a topmost folder."""
KEEP = struct.Struct(">8s8s8sI")
FOLDER = struct.Struct(">8s8s")
"""A folder, and the folder above it."""

KEEPS_PER_BLOCK_MAX = 256
KEEP_WEIGHT, FOLDER_WEIGHT, BLOCK_WEIGHT = 48, 24, 400
"""The bytes that each counts towards the budget, index included. They decide what is evicted."""
REPEATS_SOUGHT_MAX = 8
"""Blocks of a name in which a repeated keep looks for its first entry. Missing it only costs room."""
TARGETS_READ_MAX = 32
"""Of a name that was kept with ever new targets, a reader protects so many of the latest."""


class Keep(NamedTuple):
    """One target of a kept resource. All but the time are fingerprints."""

    name: bytes
    target: bytes
    folder: bytes
    kept_s: int
    """Cluster time in whole seconds."""


class BlockIndex:
    """Fingerprint -> numbers of the blocks that may contain it, in six bytes for each pair.

    The first two bytes of a fingerprint choose a bucket, which holds the next two beside the number. There is no
    rehashing, so growth never stalls the node: with ten million keeps a bucket has 1.8 KB.
    """

    PAIR = struct.Struct(">2sI")

    def __init__(self) -> None:
        self._buckets = [b""] * (1 << 16)

    def add(self, fingerprint: bytes, number: int) -> None:
        self._buckets[fingerprint[0] << 8 | fingerprint[1]] += self.PAIR.pack(fingerprint[2:], number)

    def remove(self, fingerprint: bytes, number: int) -> None:
        place = fingerprint[0] << 8 | fingerprint[1]
        bucket = self._buckets[place]
        size = self.PAIR.size
        start = _find(bucket, self.PAIR.pack(fingerprint[2:], number), size)
        assert start >= 0, "every fingerprint of a block is in the index"
        self._buckets[place] = bucket[:start] + bucket[start + size :]

    def __contains__(self, fingerprint: bytes) -> bool:
        """False is certain, and the common answer."""
        return fingerprint[2:4] in self._buckets[fingerprint[0] << 8 | fingerprint[1]]

    def numbers(self, fingerprint: bytes) -> Iterator[int]:
        """In the order in which they were added. Later changes do not affect the iterator."""
        bucket = self._buckets[fingerprint[0] << 8 | fingerprint[1]]
        size = self.PAIR.size
        start = -size
        while (start := _find(bucket, fingerprint[2:4], size, start + size)) >= 0:
            yield self.PAIR.unpack_from(bucket, start)[1]


def _find(rows: bytes, field: bytes, size: int, start: int = 0) -> int:
    """Where `field` stands at `start`, or a multiple of `size` later; -1 if nowhere."""
    found = rows.find(field, start)
    while found >= 0 and (found - start) % size:
        found = rows.find(field, found + 1)
    return found


def _contains(block: KeepBlock, fingerprint: bytes) -> bool:
    return (
        _find(block.folders, fingerprint, FOLDER.size) >= 0
        or _find(block.keeps, fingerprint, KEEP.size) >= 0
        or _find(block.keeps, fingerprint, KEEP.size, FINGERPRINT_BYTES) >= 0
    )


def _fingerprints(block: KeepBlock) -> set[bytes]:
    found = {each for keep in KEEP.iter_unpack(block.keeps) for each in keep[:2]}
    found.update(folder for folder, _ in FOLDER.iter_unpack(block.folders))
    return found - {NOTHING}


def keeps_in(block: KeepBlock) -> list[Keep]:
    return list(map(Keep._make, KEEP.iter_unpack(block.keeps)))


class KeepTable(Table[int, KeepBlock]):
    """The keeps of all namespaces."""

    ROWS_PER_PART_MAX = 32

    def __init__(self, digest: DigestSum, number: int) -> None:
        super().__init__(digest, number, KeepBlock, lambda each: each.number)
        self.counts: Counter[str] = Counter()
        """Namespace -> how many keeps it has."""
        self.weights: Counter[str] = Counter()
        """Namespace -> the bytes that they count towards the budget."""
        self.size_bytes = 0
        self._blocks: dict[str, dict[int, None]] = {}
        """Namespace -> the numbers of its blocks, rising."""
        self._index: BlockIndex | None = None
        """Made with the first keep, since it takes half a megabyte."""

    # -- reading ----------------------------------------------------------------------------------------------

    def holding(self, fingerprint: bytes) -> Iterable[KeepBlock]:
        """The blocks that have this name, target or folder. Every acquire asks, and as a rule gets an empty tuple."""
        if self._index is None or fingerprint not in self._index:
            return ()
        found = map(self.rows.get, self._index.numbers(fingerprint))
        return (block for block in found if block is not None and _contains(block, fingerprint))

    def places_of(self, name: bytes) -> set[bytes]:
        """The fingerprints of the targets that were kept under a name, and of the folders above them."""
        starts: deque[tuple[KeepBlock, int]] = deque(maxlen=TARGETS_READ_MAX)
        for block in deque(self.holding(name), maxlen=TARGETS_READ_MAX):
            start = -KEEP.size
            while (start := _find(block.keeps, name, KEEP.size, start + KEEP.size)) >= 0:
                starts.append((block, start))
        found = {NOTHING}
        for block, start in starts:
            _, target, folder, _ = KEEP.unpack_from(block.keeps, start)
            found.add(target)
            while folder not in found:
                found.add(folder)
                folder = FOLDER.unpack_from(block.folders, _find(block.folders, folder, FOLDER.size))[1]
        return found - {NOTHING}

    def within(self, namespace: str, target: bytes, folder: bytes) -> Iterator[Keep]:
        """A namespace's keeps that are of `target`, then those anywhere in `folder`. They may repeat."""
        for fingerprint in target, folder:
            for block in (each for each in self.holding(fingerprint) if each.namespace == namespace):
                for position in _positions_within(block, target, folder):
                    yield Keep._make(KEEP.unpack_from(block.keeps, position * KEEP.size))

    def oldest(self, namespace: str) -> KeepBlock:
        return self.rows[next(iter(self._blocks[namespace]))]

    # -- changing ---------------------------------------------------------------------------------------------

    def add(self, namespace: str, keep: Keep, folders: Sequence[bytes]) -> None:
        """Append a keep, in place of an earlier one of the same name and target. `folders`: the nearest first."""
        self.discard_pair(keep.name, keep.target)
        numbers = self._blocks.get(namespace)
        block = self.rows[next(reversed(numbers))] if numbers else None
        if block is None or len(block.keeps) == KEEPS_PER_BLOCK_MAX * KEEP.size:
            block = KeepBlock(self._newest_number() + 1, namespace, b"", b"")
        index = self._index = self._index or BlockIndex()
        own = {keep.name, keep.target} - {NOTHING}
        new = [each for each in own if each not in index or not _contains(block, each)]
        listed = block.folders
        for folder, above in zip(folders, (*folders[1:], NOTHING), strict=False):
            if _find(listed, folder, FOLDER.size) >= 0:
                break  # so are all above it
            listed += FOLDER.pack(folder, above)
            new.append(folder)
        for each in new:
            index.add(each, block.number)
        self.put(block.number, replace(block, keeps=block.keeps + KEEP.pack(*keep), folders=listed))

    def discard_pair(self, name: bytes, target: bytes) -> None:
        """Remove the keep of this name and target, if there is one."""
        for block in islice(self.holding(name), REPEATS_SOUGHT_MAX):
            if (start := _find(block.keeps, name + target, KEEP.size)) >= 0:
                self._remove(block, start)
                return

    def discard_within(self, namespace: str, target: bytes, folder: bytes, most: int) -> list[Keep]:
        """Remove and return up to `most` of a namespace's keeps that are of `target`, or anywhere in `folder`."""
        removed: list[Keep] = []
        for fingerprint in target, folder:
            for block in (each for each in self.holding(fingerprint) if each.namespace == namespace):
                positions = islice(reversed(_positions_within(block, target, folder)), most - len(removed))
                removed += [self._remove(self.rows[block.number], each * KEEP.size) for each in positions]
                if len(removed) == most:
                    return removed
        return removed

    def rename(self, name: bytes, new_name: bytes) -> None:
        """Give the keeps of one name another."""
        for block in self.holding(name):
            assert self._index is not None, "a table with a block has its index"
            if not _contains(block, new_name):
                self._index.add(new_name, block.number)
            self._index.remove(name, block.number)
            keeps = (each._replace(name=new_name) if each.name == name else each for each in keeps_in(block))
            self.put(block.number, replace(block, keeps=b"".join(KEEP.pack(*each) for each in keeps)))

    def evict(self, block: KeepBlock) -> None:
        assert self._index is not None, "a table with a block has its index"
        for each in _fingerprints(block):
            self._index.remove(each, block.number)
        self.pop(block.number)

    def _remove(self, block: KeepBlock, start: int) -> Keep:
        """Remove the keep at byte `start`, and the folders that only it was in."""
        assert self._index is not None, "a table with a block has its index"
        keep = Keep._make(KEEP.unpack_from(block.keeps, start))
        keeps = block.keeps[:start] + block.keeps[start + KEEP.size :]
        folders = block.folders
        gone = {keep.name, keep.target} - {NOTHING}
        folder = keep.folder
        while (
            folder != NOTHING
            and _find(keeps, folder, KEEP.size, 2 * FINGERPRINT_BYTES) < 0
            and _find(folders, folder, FOLDER.size, FINGERPRINT_BYTES) < 0
        ):
            gone.add(folder)
            at = _find(folders, folder, FOLDER.size)
            folder = FOLDER.unpack_from(folders, at)[1]
            folders = folders[:at] + folders[at + FOLDER.size :]
        left = replace(block, keeps=keeps, folders=folders)
        for each in gone:
            if not _contains(left, each):
                self._index.remove(each, block.number)
        if keeps:
            self.put(block.number, left)
        else:
            self.pop(block.number)
        return keep

    def _newest_number(self) -> int:
        return next(reversed(self.rows), 0)

    # -- rows -------------------------------------------------------------------------------------------------

    def fill(self, rows: Sequence[KeepBlock]) -> None:
        """Put the blocks of a snapshot; call `settle` after the last. Raises ValueError for a malformed one."""
        for row in rows:
            ragged = len(row.keeps) % KEEP.size or len(row.folders) % FOLDER.size
            if ragged or not row.keeps or not self._newest_number() < row.number < 1 << 32:
                raise ValueError(f"block {row.number} of the keeps is malformed, or out of order")
            self.put(row.number, row)

    def settle(self) -> None:
        """Index the filled blocks. An inspection of a snapshot is spared this."""
        for block in self.rows.values():
            index = self._index = self._index or BlockIndex()
            for each in _fingerprints(block):
                index.add(each, block.number)

    @override
    def put(self, key: int, record: KeepBlock) -> None:
        if (old := self.rows.get(key)) is not None:
            self._count(old, -1)
        self._count(record, 1)
        self._blocks.setdefault(record.namespace, {})[key] = None
        super().put(key, record)

    @override
    def pop(self, key: int) -> KeepBlock:
        record = super().pop(key)
        self._count(record, -1)
        name = record.namespace
        del self._blocks[name][key]
        if not self._blocks[name]:
            del self._blocks[name], self.counts[name], self.weights[name]
        return record

    def _count(self, block: KeepBlock, sign: int) -> None:
        count = len(block.keeps) // KEEP.size
        weight = BLOCK_WEIGHT + KEEP_WEIGHT * count + FOLDER_WEIGHT * (len(block.folders) // FOLDER.size)
        self.counts[block.namespace] += sign * count
        self.weights[block.namespace] += sign * weight
        self.size_bytes += sign * weight


def _positions_within(block: KeepBlock, target: bytes, folder: bytes) -> list[int]:
    """The positions of the keeps that are of `target`, or anywhere in `folder`."""
    above = dict(FOLDER.iter_unpack(block.folders))

    def is_within(each: bytes) -> bool:
        for _ in above:  # bounded, because colliding fingerprints could form a cycle
            if each in (folder, NOTHING):
                break
            each = above[each]
        return each == folder

    is_kept_folder = folder in above
    found = enumerate(KEEP.iter_unpack(block.keeps))
    return [at for at, keep in found if keep[1] == target or (is_kept_folder and is_within(keep[2]))]


class ReadingTable(Table[ResourceKey, Reading]):
    """The resources that read kept things, counted by those things' fingerprints."""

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
