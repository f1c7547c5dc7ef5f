"""FORMAT: the records of the stores in which each handler deletes."""

from garbagetruck.cluster.machine.records.record import Record


class StoreRecord(Record, frozen=True):
    """A store in which a handler deletes things, such as a folder or a bucket: see `Store` in `handlers/interface.py`.

    Added in feature level 9.
    """

    name: str
    place: str
    prefix: str
    """The prefix that the handler currently gives to the targets in this store."""
    options: str
    """A hash of the handler's kind, and of the other settings that decide what the handler deletes in this store."""
    id: str = ""
    spelling: str = ""
    """The prefix with which this store's targets are written in the cluster's records.

    It is the value that the field `prefix` had when the store was first recorded.
    """


ANY_HANDLER = ""
"""The key of a placeholder `HandlerStores` row, which means "any handler may already have been used".

The row covers the time before the cluster recorded each handler's stores. It is removed when stores are first recorded.
"""


class HandlerStores(Record, frozen=True):
    """A handler that has been used, and the stores (such as buckets) in which it deletes, once those are known.

    Added in feature level 9.
    """

    handler: str
    stores: tuple[StoreRecord, ...] = ()
    revision: int = 0
