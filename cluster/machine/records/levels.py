"""Lists the feature levels. `features.py` says which behaviour each of them brings."""

from collections.abc import Mapping

NAMES: Mapping[int, str] = frozendict(
    {
        1: "leases, sessions and cleanups",
        2: "membership changes, digest checkpoints and restores",
        3: "snapshots and an archive outside the nodes",
        4: "event histories of resources, the brake of the whole cluster, breakers, and snapshot requests between"
        " nodes",
        5: "cleanups that an operator finishes, embargoes on names, and an age limit for event histories",
        6: "restores in which the starting node replays the backup's log",
        7: "access checks, lists and outcomes of cleanups, `cleanup now`, limits and the removal of namespaces",
        8: "remembering what was kept, handlers that decide to keep a resource, and new leases that cancel a failed"
        " cleanup",
        9: "tickets, holds that expire, records of the handlers' stores, comebacks after a lease has expired, and the"
        " sizes of cleanups",
        10: "streams that keep a session alive, the kinds of leases, keeping a thing without a lease, and ending the"
        " wait after a restore for one namespace",
        11: "cleanups that wait for silent holders, for files that are locked or still being written, or for things"
        " whose keep a restore may have lost",
        12: "deleting rows in batches, recognizing planned shutdowns of holders, closing silent sessions, handling"
        " absent worker hosts, and detecting roots that an earlier cluster has used",
        13: "rows that hold files, brakes that hold whatever lost a renewed lease, comebacks after the close of a"
        " silent session, and handlers' notes on every finished cleanup",
        14: "the rules of version 0.9",
    }
)
"""A human-readable summary of what each feature level added."""

LEVEL_OLDEST = min(NAMES)
LEVEL_NEWEST = max(NAMES)
"""The highest feature level that this version of the software supports."""
LEVEL_SERVED_MIN = 13
"""The lowest feature level at which a node serves. The state machine alone knows the lower ones, to replay old data."""
