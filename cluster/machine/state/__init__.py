"""The replicated state: its tables and counters, the indexes that are derived from them, and its digest.

This folder stores what the rules have decided, and refuses no operation. Of the machine, it imports only `records`.
Import `State` from this page. The modules below may be imported directly.

Invariants:
- The same log entries give every node the same state, and so the same digest (I3).
- Each table is declared once, in `State`. Its part of the digest and of snapshots follows from that line. A stored
  value outside the tables must be named in both `digest` and `snapshots`. Only the recent events are in no digest.
- Indexes are derived. They are in no digest or snapshot, and are rebuilt when a snapshot is loaded.
- Leases, sessions and resources are added and removed through the methods of `State`, which keep the indexes and
  timers up to date. A resource changes only through `transitions`.

Terms:
- A *row* is a record in a table. A row that was created later has a higher *number*.
- A *view* keeps a table's rows as they were at one moment, while the table goes on changing.
- A record's *weight* is its estimated memory. It is the same on every node, and decides what is evicted.
- A *timer* in this folder's indexes is the entry for any deadline. In `kinds`, it is a lease that is meant to expire.

Files:
- `state` declares the tables, counters and indexes, and keeps them consistent. It also records events and chronicles.
- `transitions` has the valid changes of a resource, and a function for each.
- `kinds` tells whether a lease is a heartbeat, a timer or a ticket.
- `time_of_day` converts cluster time to Unix time.
- `digest` hashes the whole state.
- `reader` has the base of the classes that answer queries.
- `lease_ids` keeps the ids of a resource's leases, however many they are.
- `tables` has the classes of the tables, and `indexes` those of the indexes.
"""

from garbagetruck.cluster.machine.state.digest import compute_digest
from garbagetruck.cluster.machine.state.state import ARRIVALS_MAX, EVENTS_PER_CHRONICLE_MAX, IDLE_RENEWERS_MAX, State
from garbagetruck.cluster.machine.state.tables import (
    AnswerTable,
    DrainingTable,
    EmbargoTable,
    MarkTable,
    OverdueTable,
    PlaceTable,
)
from garbagetruck.cluster.machine.state.time_of_day import (
    OFF_MS_MAX,
    TIME_NOTES_MAX,
    mark_wall_clock_time_unknown,
    must_record_wall_clock_time,
    record_wall_clock_time,
    time_of_event,
    to_wall_clock_ms,
)

__all__ = [
    "ARRIVALS_MAX",
    "EVENTS_PER_CHRONICLE_MAX",
    "IDLE_RENEWERS_MAX",
    "OFF_MS_MAX",
    "TIME_NOTES_MAX",
    "AnswerTable",
    "DrainingTable",
    "EmbargoTable",
    "MarkTable",
    "OverdueTable",
    "PlaceTable",
    "State",
    "compute_digest",
    "mark_wall_clock_time_unknown",
    "must_record_wall_clock_time",
    "record_wall_clock_time",
    "time_of_event",
    "to_wall_clock_ms",
]
