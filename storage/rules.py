"""Pure functions that all storage backends share, for fencing, size limits, checksums and retention."""

import math
import struct
from collections.abc import Iterable, Mapping, Sequence

import xxhash

from garbagetruck.storage.errors import (
    ArchiveDamaged,
    ArchiveMoved,
    EntriesMissing,
    Fenced,
    IncarnationTaken,
    SnapshotDamaged,
    SpanUncovered,
)
from garbagetruck.storage.records import (
    CHUNK_BYTES_MAX,
    ENTRY_BYTES_MAX,
    INTEGER_MAX,
    RUN_BYTES_MAX,
    RUN_ENTRIES_MAX,
    ArchivedEntry,
    Incarnation,
    Reservation,
    Retention,
    SnapshotHeader,
    Span,
    StoredSnapshot,
    Writer,
    is_valid_id,
)

# -- Fencing -----------------------------------------------------------------------------------------------------------
# A backend must keep the result of these checks valid until its write is done. It does so with a row lock or a file
# lock, or by checking and writing within one turn of the event loop.


def look_up_reservation(incarnation: Incarnation, reservations: Iterable[Reservation]) -> tuple[str | None, int]:
    """Return the id that is registered for this incarnation's number (or None), and the highest registered number.

    Each incarnation registers its number in the storage as a `Reservation`.
    """
    ids = {each.incarnation.number: each.incarnation.id for each in reservations}
    return ids.get(incarnation.number), max(ids, default=0)


def may_reserve(incarnation: Incarnation, reserved_id: str | None, highest: int) -> bool:
    """Return True if the incarnation can register its number in the storage, and False if it has already done so.

    Raises IncarnationTaken if one with another id has registered this number or a higher one.
    """
    assert is_valid_id(incarnation.id) and incarnation.number >= 1
    if reserved_id == incarnation.id:
        return False
    if incarnation.number <= highest:
        raise IncarnationTaken(incarnation.number, highest)
    return True


def require_current_incarnation(incarnation: Incarnation, reserved_id: str | None, highest: int) -> None:
    """Raise Fenced unless `incarnation` has the highest number that has been registered in the storage.

    `reserved_id` is the id that is registered for its number.
    """
    if reserved_id != incarnation.id:
        holder = "was never reserved" if reserved_id is None else "is reserved with another id"
        raise Fenced(f"incarnation {incarnation.number} {holder}", incarnation=highest)
    if highest > incarnation.number:
        raise Fenced(
            f"incarnation {incarnation.number} may no longer write: the cluster was restored as incarnation {highest}",
            incarnation=highest,
        )


def require_current_term(writer: Writer, latest_term: int) -> None:
    """Raise Fenced if a leader of a later Raft term has resumed archiving the log, or has written to the archive."""
    if writer.term < latest_term:
        raise Fenced(
            f"the leader of term {writer.term} may no longer write to the archive: term {latest_term} has taken over",
            incarnation=writer.incarnation.number,
            term=latest_term,
        )


def require_entries_follow_span(writer: Writer, span: Span | None, entries: Sequence[ArchivedEntry]) -> None:
    """Check that `entries` can be appended to `span`, a contiguous range of archived log entries.

    Raise ArchiveMoved unless they directly follow the span, and Fenced if their Raft term is lower than the span's.
    """
    first = entries[0]
    if span is None or first.index != span.next_index:
        raise ArchiveMoved(first.index, None if span is None else span.next_index)
    if first.term < span.last_term:
        raise Fenced(
            f"entry {first.index} of term {first.term} cannot follow one of term {span.last_term}",
            incarnation=writer.incarnation.number,
            term=span.last_term,
        )


def require_valid_span_start(first_index: int, span: Span | None, furthest_snapshot: int | None) -> None:
    """Raise SpanUncovered unless a new span may start at `first_index`.

    `span` is the last span, and `furthest_snapshot` is the index of the newest complete snapshot. Both belong to one
    incarnation.
    """
    assert first_index >= 1
    if span is not None and first_index <= span.next_index:
        raise SpanUncovered(f"a new archive span must start after entry {span.next_index}, not at {first_index}")
    if first_index > 1 and (furthest_snapshot is None or furthest_snapshot < first_index - 1):
        reached = (
            "there is none" if furthest_snapshot is None else f"the newest snapshot is at entry {furthest_snapshot}"
        )
        raise SpanUncovered(
            f"an archive span at {first_index} needs a snapshot up to entry {first_index - 1}: {reached}"
        )


# -- Bounds ------------------------------------------------------------------------------------------------------------


def find_last_index_to_read(
    spans: Sequence[Span], incarnation: int, from_index: int, to_index: int | None = None
) -> int:
    """Return the last index to read: the end of the range of archived entries that contains `from_index`.

    If `to_index` is lower, return that instead. Raises EntriesMissing if `from_index` is neither inside such a range
    nor directly after one.
    """
    for span in spans:
        if span.first_index <= from_index <= span.next_index:
            return span.last_index if to_index is None else min(to_index, span.last_index)
    raise EntriesMissing(incarnation, from_index)


def check_header(header: SnapshotHeader) -> None:
    """Assert that the header's ids are valid and its numbers are in range."""
    names = header.snapshot_id, header.incarnation.id, header.node_id, header.digest
    assert all(is_valid_id(name) for name in names), f"{names} must all be valid ids"
    numbers = header.index, header.term, header.clock_ms, header.format, header.taken_at_ms
    assert all(0 <= number <= INTEGER_MAX for number in numbers), (
        f"the numbers in the snapshot header are out of range: {numbers}"
    )


def check_entry_batch(writer: Writer, entries: Sequence[ArchivedEntry]) -> None:
    """Assert that the entries of one append have consecutive indexes and valid terms, and fit the size limits."""
    assert 0 < len(entries) <= RUN_ENTRIES_MAX, f"cannot append {len(entries)} entries in one batch"
    assert sum(len(entry.payload) for entry in entries) <= RUN_BYTES_MAX, "the batch of entries is too large"
    term = 0
    for index, entry in enumerate(entries, start=entries[0].index):
        assert entry.index == index >= 1, f"expected entry {index}, but got entry {entry.index}"
        assert term <= entry.term <= writer.term, (
            f"entry {index} has term {entry.term}, which is not between {term} and {writer.term}"
        )
        assert len(entry.payload) <= ENTRY_BYTES_MAX, f"entry {index} is too large"
        term = entry.term


# -- Checksums ---------------------------------------------------------------------------------------------------------
# A checksum covers the data's position as well as its bytes, so it detects data that was corrupted, truncated, swapped
# or moved. It does not protect against deliberate tampering.

CHECKSUM_BYTES = 8
CONTENT_DIGEST_BYTES = 16

_POSITION = struct.Struct("<QQQ")


def entry_checksum(incarnation: int, entry: ArchivedEntry) -> bytes:
    hasher = xxhash.xxh3_64(_POSITION.pack(incarnation, entry.index, entry.term))
    hasher.update(entry.payload)
    return hasher.digest()


def verify_entry(incarnation: int, entry: ArchivedEntry, checksum: bytes) -> ArchivedEntry:
    """Return `entry` if it matches `checksum`. Otherwise raise ArchiveDamaged."""
    if entry_checksum(incarnation, entry) != checksum:
        raise ArchiveDamaged(incarnation, entry.index)
    return entry


class ContentDigest:
    """An incremental hash of a snapshot's chunks, computed while they are written or read."""

    def __init__(self, snapshot_id: str) -> None:
        self._snapshot_id = snapshot_id
        self._hasher = xxhash.xxh3_128()
        self.chunks = 0
        self.size_bytes = 0

    def add(self, chunk: bytes) -> bytes:
        """Add the next chunk, and return its checksum."""
        assert 0 < len(chunk) <= CHUNK_BYTES_MAX
        checksum = xxhash.xxh3_64(self._snapshot_id.encode() + self.chunks.to_bytes(8, "little"))
        checksum.update(chunk)
        self._hasher.update(chunk)
        self.chunks += 1
        self.size_bytes += len(chunk)
        return checksum.digest()

    def digest(self) -> bytes:
        return self._hasher.digest()

    def verify_chunk(self, chunk: bytes, checksum: bytes) -> bytes:
        """Add a chunk that was read to the digest, and return the chunk.

        Raise SnapshotDamaged if its checksum fails.
        """
        number = self.chunks
        if not 0 < len(chunk) <= CHUNK_BYTES_MAX or self.add(chunk) != checksum:
            raise SnapshotDamaged(self._snapshot_id, "the chunk's size or checksum is wrong", number)
        return chunk

    def verify_end(self, stored: tuple[int, int, bytes] | None) -> None:
        """Raise SnapshotDamaged unless the chunks that were read match the stored chunk count, size and digest."""
        if stored != (self.chunks, self.size_bytes, self.digest()):
            raise SnapshotDamaged(self._snapshot_id, "its chunks do not match the recorded count, size or digest")


# -- Retention ---------------------------------------------------------------------------------------------------------
# The latest snapshots are always kept, and so is every entry that a kept snapshot needs.

THINNED_MAX = 100
"""The most snapshots that one pruning pass removes when there are more than `count_max`. Later passes do the rest."""


def select_snapshots_to_delete(newest_first: Sequence[StoredSnapshot], retention: Retention, now_ms: int) -> list[str]:
    """Return the ids of the complete snapshots that the retention policy does not keep.

    If `now_ms` comes from a clock that was set back, no snapshot expires early because of that.
    """
    protected = _find_previous_incarnation_snapshots(newest_first)[: retention.count_min]
    candidates = [each.header for each in newest_first[retention.count_min :] if each not in protected]
    unexpired = [each for each in candidates if now_ms - each.taken_at_ms <= retention.age_ms_max]
    kept = _choose_spaced_snapshots_to_keep(unexpired, retention.count_max - retention.count_min, now_ms)
    return [each.snapshot_id for each in candidates if each.snapshot_id not in kept]


def _choose_spaced_snapshots_to_keep(newest_first: Sequence[SnapshotHeader], count: int, now_ms: int) -> set[str]:
    """Thin the snapshots to `count`, spaced more widely the older they are, and return the ids of those that are kept.

    At most `THINNED_MAX` are dropped, so more than `count` may be kept.

    Each round drops the snapshot whose removal leaves the smallest gap, measured in the square root of age. The oldest
    snapshot of each incarnation is dropped last, because it determines how far back the archived log reaches.
    """
    oldest = {each.incarnation.number: each.snapshot_id for each in newest_first}.values()
    kept = sorted(newest_first, key=lambda each: -each.taken_at_ms)
    for _ in range(min(len(kept) - count, THINNED_MAX)):
        ages = [0, *(math.sqrt(max(0, now_ms - each.taken_at_ms)) for each in kept), math.inf]
        # The sentinels shift `ages` by one, so the neighbours of `kept[at]` are `ages[at]` and `ages[at + 2]`.
        costs = ((each.snapshot_id in oldest, ages[at + 2] - ages[at], at) for at, each in enumerate(kept))
        _, _, cheapest = min(costs)
        del kept[cheapest]
    return {each.snapshot_id for each in kept}


def _find_previous_incarnation_snapshots(newest_first: Sequence[StoredSnapshot]) -> list[StoredSnapshot]:
    """Return the snapshots from before the last restore.

    They are those of the second-newest incarnation that has any snapshots.

    The newest of them are kept regardless of age. If a restore used the wrong node's disk or the wrong time, they are
    the only copies of the lost data. The new cluster's snapshots would otherwise displace them within hours, perhaps
    before anybody notices.
    """
    numbers = sorted({each.header.incarnation.number for each in newest_first}, reverse=True)
    return [each for each in newest_first if each.header.incarnation.number in numbers[1:2]]


def find_first_indexes_to_keep(
    spans: Mapping[int, Sequence[Span]], snapshots: Sequence[StoredSnapshot], *, own: int, below_index: int
) -> dict[int, int]:
    """Return the first archived log index that trimming must keep, by incarnation number.

    The result covers the incarnations up to `own`, the writer's, except any that have nothing in `spans`. If the
    previous incarnation has no snapshot but its archive starts at entry 1, that whole archive is kept.
    """
    oldest: dict[int, int] = {}
    for snapshot in snapshots:
        number = snapshot.header.incarnation.number
        index = snapshot.header.index
        oldest[number] = min(index, oldest.get(number, index))
    previous = max((each for each in {*spans, *oldest} if each < own), default=0)
    needed = {}
    for number, its_spans in spans.items():
        if not its_spans or number > own:
            continue
        is_superseded = number < own and own in oldest
        is_only_copy_of_previous = number == previous and its_spans[0].first_index == 1
        if number in oldest:
            after_oldest_snapshot = oldest[number] + 1
            needed[number] = after_oldest_snapshot if number < own else min(below_index, after_oldest_snapshot)
        elif is_superseded and not is_only_copy_of_previous:
            needed[number] = its_spans[-1].next_index
        else:
            needed[number] = its_spans[0].first_index
    return needed


def trim_spans(spans: Sequence[Span], needed_from_index: int, *, keep_last: bool) -> list[Span]:
    """Return `spans` without the entries below `needed_from_index`.

    Spans that become empty are dropped, except the last span if `keep_last` is set.
    """
    left = []
    for span in spans:
        first = max(span.first_index, min(needed_from_index, span.next_index))
        if first <= span.last_index or (keep_last and span is spans[-1]):
            left.append(Span(first, span.last_index, span.last_term))
    return left


def find_obsolete_cutoff(newest_first: Sequence[StoredSnapshot], retention: Retention) -> tuple[int, int]:
    """Return the position below which an unfinished snapshot is obsolete and may be deleted.

    The position is (incarnation number, log index).

    An unfinished snapshot may still be being written, so it is obsolete only once there are `count_min` newer complete
    ones. Several nodes may spend seconds copying a large state at once, and the first to finish must not make the
    others start over.
    """
    if len(newest_first) < retention.count_min:
        return 0, 0
    return newest_first[retention.count_min - 1].age_sort_key[:2]


def is_snapshot_obsolete(header: SnapshotHeader, below: tuple[int, int]) -> bool:
    """Return True if the snapshot is older than the cutoff `below`, which comes from `find_obsolete_cutoff`."""
    return (header.incarnation.number, header.index) < below
