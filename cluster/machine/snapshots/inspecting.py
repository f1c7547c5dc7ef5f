"""Verifies a snapshot without loading it.

An inspection keeps only one chunk of table rows in memory at a time. It counts the rows, finds the longest TTLs, and
verifies the digest, which is a sum over the rows. It cannot detect conflicts between chunks, such as two resources
with the same name: only a full load does that.
"""

from itertools import chain
from operator import add

from garbagetruck.cluster.machine.lost_writes import lost_ttls
from garbagetruck.cluster.machine.reads import Holdings, Queries
from garbagetruck.cluster.machine.records.codec import Unreadable
from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from garbagetruck.cluster.machine.snapshots import chunk_format, loading
from garbagetruck.cluster.machine.snapshots.chunk_format import ChunkKind, Header, Row
from garbagetruck.cluster.machine.snapshots.loading import Loader
from garbagetruck.cluster.machine.state import State
from garbagetruck.cluster.machine.state.tables import DIGEST_MASK

NON_TABLE_KINDS = frozenset(
    {ChunkKind.EVENTS, ChunkKind.EXPIRED_HOLDERS, ChunkKind.BRAKE_MISSING, ChunkKind.FLEET_MISSING, ChunkKind.RENEWERS}
)
"""The kinds of chunks that must stay in memory until an `Inspection` has read the whole snapshot.

Their contribution to the state's hash cannot be computed row by row, unlike that of a table.
"""


class Inspection:
    """Verifies a snapshot and counts its contents, without loading the whole state into memory.

    Call `add` for each chunk, and then `finish`. The results are not verified until `finish` returns.
    """

    def __init__(self, level: int = LEVEL_NEWEST) -> None:
        """Create an inspection that accepts snapshots whose feature level is at most `level`."""
        self._level = level
        self._rest = State()
        """A state with the snapshot's scalars and other non-table data. Its tables stay empty."""
        self._header: Header | None = None
        self._sum = 0
        self._seen = 0
        self._is_over = False
        self.holds = Holdings()
        """The counts of leases, resources and other records in the chunks that were added so far."""
        self.longest_ttls: dict[str, int] = {}
        """The longest TTL per namespace in the chunks added so far. It decides how long the quarantine lasts."""

    @property
    def header(self) -> Header:
        assert self._header is not None, "the first chunk must be added before the header is read"
        return self._header

    def add(self, chunk: bytes) -> None:
        """Inspect the next chunk.

        Raises `Unreadable` if the chunk is damaged, or `FormatTooNew` if its data format is too new.
        """
        if self._is_over:
            raise Unreadable("the snapshot has extra data after its end marker")
        if self._header is None:
            self._header = chunk_format.decode_header(chunk, self._level)
            loading.load_header(self._rest, self._header)
            _strip_timers(self._rest)
        else:
            self._inspect_rows(*chunk_format.decode_chunk(chunk, self._level))
        self._seen += 1

    def finish(self) -> None:
        """Verify that the snapshot is complete and matches its digest. Raises `Unreadable` if it does not."""
        if not self._is_over:
            raise Unreadable("the snapshot is truncated: its end marker is missing")
        self._rest.digest.total = self._sum
        loading.require_digest(self._rest, self.header)

    def _inspect_rows(self, kind: int, rows: list[Row]) -> None:
        if kind == ChunkKind.END:
            chunk_format.require_chunk_count(rows, self._seen)
            self._is_over = True
        elif kind in NON_TABLE_KINDS:
            Loader(self._rest).load(kind, rows)
        else:
            state = State()
            state.raise_feature_level(self.header.format)  # The level decides which rows are valid.
            state.clock_ms = self.header.clock_ms
            Loader(state).load(kind, rows)
            self._add_to_totals(_strip_timers(state))

    def _add_to_totals(self, state: State) -> None:
        """Add one chunk's hash, TTLs and counts to the running totals. `state` contains only that chunk's rows."""
        self._sum = (self._sum + state.digest.value) & DIGEST_MASK
        self.longest_ttls = lost_ttls.longest_ttl_by_namespace(
            chain(self.longest_ttls.items(), lost_ttls.ttls_in_state(state))
        )
        self.holds = Holdings(*map(add, self.holds, Queries(state).count_totals(), strict=True))


def _strip_timers(state: State) -> State:
    """Delete the state's timers and return the state, which is then freed without the GC: this breaks a cycle."""
    del state.timers
    return state
