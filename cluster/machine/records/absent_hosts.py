"""FORMAT: the record of a host whose worker is not connected."""

from garbagetruck.cluster.machine.records.record import Record

HostKey = tuple[str, str]
"""The key of a worker's host: (name of a `per_host` handler, host id)."""


class AbsentHost(Record, frozen=True):
    """A host that has resources but no connected worker: see `cleaning/absent_hosts.py`.

    Added in feature level 12.
    """

    handler: str
    host: str
    since_ms: int
