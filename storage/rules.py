"""The rules that all backends share: fencing, bounds, checksums and retention. Everything is pure."""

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
    is_name,
)

# -- Fencing -----------------------------------------------------------------------------------------------------------
# A backend calls these under whatever keeps the answer true until its write is done: a row lock, a file lock, or one
# turn of the event loop.


def fence(incarnation: Incarnation, reservations: Iterable[Reservation]) -> tuple[str | None, int]:
    """The id that is reserved under the incarnation's number, and the highest reserved number."""
    ids = {each.incarnation.number: each.incarnation.id for each in reservations}
    return ids.get(incarnation.number), max(ids, default=0)


def may_reserve(incarnation: Incarnation, reserved_id: str | None, highest: int) -> bool:
    """True if the incarnation is new, False if it is already reserved with this id. Raises IncarnationTaken."""
    assert is_name(incarnation.id) and incarnation.number >= 1
    if reserved_id == incarnation.id:
        return False
    if incarnation.number <= highest:
        raise IncarnationTaken(incarnation.number, highest)
    return True


def require_incarnation(incarnation: Incarnation, reserved_id: str | None, highest: int) -> None:
    """Raise Fenced unless this is the highest reserved incarnation. `reserved_id` is stored under its number."""
    if reserved_id != incarnation.id:
        holder = "was never reserved" if reserved_id is None else "is reserved with another id"
        raise Fenced(f"incarnation {incarnation.number} {holder}", incarnation=highest)
    if highest > incarnation.number:
        raise Fenced(
            f"incarnation {incarnation.number} writes no more: {highest} has been restored from it", incarnation=highest
        )


def require_term(writer: Writer, latest_term: int) -> None:
    """Raises Fenced when a later term has written."""
    if writer.term < latest_term:
        raise Fenced(
            f"term {writer.term} writes to the archive no more: a leader of term {latest_term} has resumed it",
            incarnation=writer.incarnation.number,
            term=latest_term,
        )


def require_next(writer: Writer, span: Span | None, entries: Sequence[ArchivedEntry]) -> None:
    """Raises ArchiveMoved unless `entries` follow `span`, and Fenced when they are of an older history than it."""
    first = entries[0]
    if span is None or first.index != span.next_index:
        raise ArchiveMoved(first.index, None if span is None else span.next_index)
    if first.term < span.last_term:
        raise Fenced(
            f"entry {first.index} of term {first.term} cannot follow one of term {span.last_term}",
            incarnation=writer.incarnation.number,
            term=span.last_term,
        )


def require_covered(first_index: int, span: Span | None, furthest_snapshot: int | None) -> None:
    """Raise SpanUncovered unless a span may begin at `first_index`. The snapshot is of the same incarnation."""
    assert first_index >= 1
    if span is not None and first_index <= span.next_index:
        raise SpanUncovered(f"a span at {first_index} would not leave a gap: the archive goes on at {span.next_index}")
    if first_index > 1 and (furthest_snapshot is None or furthest_snapshot < first_index - 1):
        reached = "there is none" if furthest_snapshot is None else f"the furthest reaches {furthest_snapshot}"
        raise SpanUncovered(f"a span at {first_index} needs a whole snapshot of entry {first_index - 1}: {reached}")


# -- Bounds ------------------------------------------------------------------------------------------------------------


def last_to_read(spans: Sequence[Span], incarnation: int, from_index: int, to_index: int | None = None) -> int:
    """The index at which a read of the archive ends. Raises EntriesMissing."""
    for span in spans:
        if span.first_index <= from_index <= span.next_index:
            return span.last_index if to_index is None else min(to_index, span.last_index)
    raise EntriesMissing(incarnation, from_index)


def check_header(header: SnapshotHeader) -> None:
    """Assert that the header is within bounds."""
    names = header.snapshot_id, header.incarnation.id, header.node_id, header.digest
    assert all(is_name(name) for name in names), f"{names} are to be names"
    numbers = header.index, header.term, header.clock_ms, header.format, header.taken_at_ms
    assert all(0 <= number <= INTEGER_MAX for number in numbers), f"{numbers} are out of bounds"


def check_run(writer: Writer, entries: Sequence[ArchivedEntry]) -> None:
    """Assert that the entries form one contiguous run within bounds."""
    assert 0 < len(entries) <= RUN_ENTRIES_MAX, f"a run of {len(entries)} entries"
    assert sum(len(entry.payload) for entry in entries) <= RUN_BYTES_MAX, "a run has too many bytes"
    term = 0
    for index, entry in enumerate(entries, start=entries[0].index):
        assert entry.index == index >= 1, f"entry {entry.index} at the place of {index}"
        assert term <= entry.term <= writer.term, f"entry {index} of term {entry.term} after {term}, by {writer.term}"
        assert len(entry.payload) <= ENTRY_BYTES_MAX, f"entry {index} is too large"
        term = entry.term


# -- Checksums ---------------------------------------------------------------------------------------------------------
# They cover the position as well as the bytes, so they detect data that was damaged, truncated, swapped or moved. They
# do not protect against deliberate changes.

CHECKSUM_BYTES = 8
CONTENT_DIGEST_BYTES = 16

_POSITION = struct.Struct("<QQQ")


def entry_checksum(incarnation: int, entry: ArchivedEntry) -> bytes:
    hasher = xxhash.xxh3_64(_POSITION.pack(incarnation, entry.index, entry.term))
    hasher.update(entry.payload)
    return hasher.digest()


def verified_entry(incarnation: int, entry: ArchivedEntry, checksum: bytes) -> ArchivedEntry:
    if entry_checksum(incarnation, entry) != checksum:
        raise ArchiveDamaged(incarnation, entry.index)
    return entry


class ContentDigest:
    """The running digest of a snapshot's chunks, while they are written or read."""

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

    def verified(self, chunk: bytes, checksum: bytes) -> bytes:
        """Add the next chunk that was read, and return it. Raises SnapshotDamaged."""
        number = self.chunks
        if not 0 < len(chunk) <= CHUNK_BYTES_MAX or self.add(chunk) != checksum:
            raise SnapshotDamaged(self._snapshot_id, "it is not what was written", number)
        return chunk

    def verify_end(self, stored: tuple[int, int, bytes] | None) -> None:
        """Compare with the stored number of chunks, size and digest. Raises SnapshotDamaged."""
        if stored != (self.chunks, self.size_bytes, self.digest()):
            raise SnapshotDamaged(self._snapshot_id, "its chunks are not those that were written")


# -- Retention ---------------------------------------------------------------------------------------------------------
# The latest snapshots are always kept, and so is every entry that a kept snapshot needs.

THINNED_MAX = 100
"""Snapshots that are thinned out at once. If more are too many, the next passes take the rest."""


def superfluous(furthest_first: Sequence[StoredSnapshot], retention: Retention, now_ms: int) -> list[str]:
    """Ids of the whole snapshots that need not be kept. A clock that was set back deletes nothing early."""
    former = _of_previous_incarnation(furthest_first)[: retention.count_min]
    others = [each.header for each in furthest_first[retention.count_min :] if each not in former]
    young = [each for each in others if now_ms - each.taken_at_ms <= retention.age_ms_max]
    kept = _thinned(young, retention.count_max - retention.count_min, now_ms)
    return [each.snapshot_id for each in others if each.snapshot_id not in kept]


def _thinned(furthest_first: Sequence[SnapshotHeader], count: int, now_ms: int) -> set[str]:
    """Ids of `count` snapshots that reach as far back as all of them, and lie ever further apart with age.

    The one that leaves the smallest gap goes first, measured in the square root of age. The oldest of each incarnation
    goes last, because the archive reaches back to it.
    """
    oldest = {each.incarnation.number: each.snapshot_id for each in furthest_first}.values()
    kept = sorted(furthest_first, key=lambda each: -each.taken_at_ms)
    for _ in range(min(len(kept) - count, THINNED_MAX)):
        ages = [0, *(math.sqrt(max(0, now_ms - each.taken_at_ms)) for each in kept), math.inf]
        _, _, place = min((each.snapshot_id in oldest, ages[at + 2] - ages[at], at) for at, each in enumerate(kept))
        del kept[place]
    return {each.snapshot_id for each in kept}


def _of_previous_incarnation(furthest_first: Sequence[StoredSnapshot]) -> list[StoredSnapshot]:
    """The snapshots of the second-latest incarnation that has any.

    A cluster that was restored from the wrong disk, or to the wrong time, would within hours push out the only copies
    of what it lacks. So these are kept regardless of age: it may take any time to notice the mistake.
    """
    numbers = sorted({each.header.incarnation.number for each in furthest_first}, reverse=True)
    return [each for each in furthest_first if each.header.incarnation.number in numbers[1:2]]


def needed_from(
    spans: Mapping[int, Sequence[Span]], snapshots: Sequence[StoredSnapshot], *, own: int, below_index: int
) -> dict[int, int]:
    """For each incarnation with spans, up to `own`, the first index that must be kept of it.

    If the previous incarnation ended before its first snapshot, its archive from entry 1 is kept instead.
    """
    oldest: dict[int, int] = {}
    for snapshot in snapshots:
        number = snapshot.header.incarnation.number
        index = snapshot.header.index
        oldest[number] = min(index, oldest.get(number, index))
    before = max((each for each in {*spans, *oldest} if each < own), default=0)
    needed = {}
    for number, its_spans in spans.items():
        if not its_spans or number > own:
            continue
        if number in oldest:
            needed[number] = oldest[number] + 1 if number < own else min(below_index, oldest[number] + 1)
        elif number < own and own in oldest and not (number == before and its_spans[0].first_index == 1):
            needed[number] = its_spans[-1].next_index
        else:
            needed[number] = its_spans[0].first_index
    return needed


def trimmed(spans: Sequence[Span], needed_from_index: int, *, keep_last: bool) -> list[Span]:
    """What is left of `spans`, ascending, without what is below an index."""
    left = []
    for span in spans:
        first = max(span.first_index, min(needed_from_index, span.next_index))
        if first <= span.last_index or (keep_last and span is spans[-1]):
            left.append(Span(first, span.last_index, span.last_term))
    return left


def overtaken_below(furthest_first: Sequence[StoredSnapshot], retention: Retention) -> tuple[int, int]:
    """The (incarnation, index) below which an unfinished snapshot is no longer useful.

    That requires `count_min` later complete ones, because its writer may still be at work. Nodes copy large states
    concurrently for seconds, and the first to finish must not make the others start over.
    """
    if len(furthest_first) < retention.count_min:
        return 0, 0
    return furthest_first[retention.count_min - 1].age_key[:2]


def is_overtaken(header: SnapshotHeader, below: tuple[int, int]) -> bool:
    """Whether it is below what `overtaken_below` gave."""
    return (header.incarnation.number, header.index) < below
