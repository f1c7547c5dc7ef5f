"""FORMAT: the record of a namespace, with its settings.

`base/namespace_settings.py` declares the settings. Their defaults are repeated here, because they are part of the
format.
"""

from typing import ClassVar

from garbagetruck.cluster.machine.records.record import Record

DEFAULT_NAMESPACE = "default"


class BrakeSettings(Record, frozen=True):
    enabled: bool = True
    holders_min: int = 3
    share: float = 0.5
    window_ms: int = 60_000


class NamespaceLimits(Record, frozen=True):
    leases_max: int = 2_000_000
    leases_per_holder_max: int = 1_000_000
    sessions_max: int = 200_000
    resources_max: int = 2_000_000


class CleanupSettings(Record, frozen=True):
    grace_ms_min: int = 2_000
    attempts_max: int = 8
    retry_delay_ms_min: int = 1_000
    retry_delay_ms_max: int = 300_000


class Namespace(Record, frozen=True):
    FIELDS_ALWAYS: ClassVar[int] = 12

    name: str
    revision: int = 1
    limits: NamespaceLimits = NamespaceLimits()
    cleanup: CleanupSettings = CleanupSettings()
    brake: BrakeSettings = BrakeSettings()
    paused: bool = False
    pause_reason: str = ""
    brake_engaged: bool = False
    brake_since_ms: int = 0
    brake_reason: str = ""
    brake_known_holders: int = 0
    """How many holders there were when the brake engaged."""
    cleanups_not_before_ms: int = 0
    """When cleanups may start again after the namespace's brake was released.

    Until then, returning holders can lease their orphans again.
    """
    brake_wait_ms_max: int = 86_400_000
    """The longest time that an engaged brake waits for missing holders.

    Added in feature level 7.
    """
    silence_wait_ms: int = 3_600_000
    """How long a silent holder's session stays alive after its TTL has passed.

    It has no effect before feature level 11.
    """
    scratch_grace_ms: int | None = None
    """A shorter minimum grace for a temporary resource that its creator has released, and that nobody else has leased.

    See `State.grace_ms`. Added in feature level 11.
    """


class Retiming(Record, frozen=True):
    """Records how far the cluster has got in applying a namespace's new minimum grace to its existing orphans.

    Added in feature level 7.
    """

    namespace: str
    after: int = 0
    """The highest resource generation that has been processed so far."""
