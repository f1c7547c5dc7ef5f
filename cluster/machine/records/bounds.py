"""FORMAT: the cluster-wide limits on the size of the state."""

from garbagetruck.cluster.machine.records.record import Record

HISTORY_MIB_DEFAULT = 64
"""The default memory budget, in MiB, for the records of ended leases and cleanups.

This is also the lowest allowed value, because `holders/lockouts.py` and `lost_writes/quarantine.py` depend on the
records of ended leases.
"""


class Bounds(Record, frozen=True):
    """Cluster-wide limits. All nodes apply the same ones, and only an operation changes them."""

    ttl_ms_min: int = 100
    ttl_ms_max: int = 30 * 24 * 3_600_000
    expirations_per_batch_max: int = 250
    """The most leases that one round of expiry or one `ReleaseHolder` may end.

    The number is limited because all other calls have to wait meanwhile.
    """
    request_age_ms_max: int = 60_000
    requests_max: int = 1_000_000
    events_max: int = 10_000
    ended_leases_max: int = 100_000
    ended_sessions_max: int = 20_000
    tombstones_max: int = 100_000
    leases_per_resource_max: int = 1_000
    holds_per_resource_max: int = 16
    namespaces_max: int = 1_000
    members_max: int = 15
    claim_ms_max: int = 15 * 60_000
    """The longest duration of a claim before feature level 9.

    From that level on, `LONG_CLAIM_MS_MAX` applies instead.
    """
