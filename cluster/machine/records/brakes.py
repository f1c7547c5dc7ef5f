"""FORMAT: the records from which the brakes judge missing holders, and the state of the cluster-wide brake.

The settings and the state of one namespace's brake are part of its `Namespace`.
"""

from typing import ClassVar

from garbagetruck.cluster.machine.records.keys import HolderKey
from garbagetruck.cluster.machine.records.record import Record


class CutVerdict(Record, frozen=True):
    """The decision on whether a network failure is the reason why a holder went silent.

    The question is decided separately for the holder's namespace and for the whole cluster. `holders/brakes/cuts.py`
    decides it when the session's TTL has passed and the cluster starts to wait for the holder. Added in feature level
    11.
    """

    in_namespace: int | None = None
    """The decision for one namespace on whether holders went silent because of a network failure.

    If enough holders went silent together to engage the namespace's brake, the value is the namespace's total number of
    holders. It is 0 if too few went silent, and None if no decision has been made yet.
    """
    in_fleet: int | None = None
    """The decision for the whole cluster on whether holders went silent because of a network failure.

    If enough holders went silent together to engage the cluster-wide brake, the value is the cluster's total number of
    holders. It is 0 if too few went silent, and None if no decision has been made yet.
    """

    def known_holders(self, scope: str) -> int | None:
        """Return the decision for the namespace `scope`, or for the whole cluster if `scope` is empty."""
        return self.in_namespace if scope else self.in_fleet


class SessionStream(Record, frozen=True):
    """The state of the gRPC stream that a session opened most recently.

    Added in feature level 10.
    """

    FIELDS_ALWAYS: ClassVar[int] = 4

    id: str
    """The id of the session."""
    stream_id: str
    heard_ms: int = 0
    """The time of the holder's last renewal, recorded when the stream closed or the session ended."""
    is_closed: bool = False
    on_time_ms: int = 0
    """A heartbeat counts as late if it arrives this long after the previous one. 0 means that none counts as late.

    Added in feature level 11.
    """
    steady_ms: int = 0
    """After a late heartbeat, the time from which a further heartbeat shows that the connection is stable again.

    Until that further heartbeat arrives, a close of the session's stream is not taken to mean that the program has
    exited. Added in feature level 11.
    """
    verdict: CutVerdict | None = None
    """The decision on whether a network failure was the cause when the session last stopped renewing."""
    closed_ms: int = 0
    """When the close of the stream was recorded.

    Added in feature level 12.
    """


class Arrival(Record, frozen=True):
    """The time at which a holder first renewed a lease, or announced that it would.

    Added in feature level 10.
    """

    namespace: str
    holder: str
    at_ms: int


class Span(Record, frozen=True):
    """The time range in which a holder went silent, and the time at which it lost a lease.

    Added in feature level 11.
    """

    from_ms: int
    to_ms: int
    lost_ms: int
    verdict: CutVerdict | None


class Losses(Record, frozen=True):
    """What the brakes record about the missing holders of one namespace, or of the whole cluster if `scope` is empty.

    Added in feature level 10.
    """

    FIELDS_ALWAYS: ClassVar[int] = 7

    scope: str
    silent_ms: int = 0
    """When a holder last went missing without having exited, or 0 if none ever has."""
    newcomers_after_ms: int = 0
    """The time after which a newly arrived holder may be a replacement for one of the silent holders."""
    is_held: bool = False
    """True if the cluster-wide brake also applies to this namespace's tickets and timers.

    It stays True for a short time after the release. Before feature level 13, that brake delays nothing in the other
    namespaces.
    """
    checked_ms: int = 0
    """When the engaged brake last checked whether its missing holders have been replaced."""
    replaced_ms: int = 0
    """When the brake was last released because its missing holders had been replaced, or 0 if it never was."""
    had_stream: bool = False
    """True if a holder lost a lease without closing its session's stream, which an exiting holder would have done.

    This suggests a network failure. Only alerts use this field.
    """
    spans: tuple[Span, ...] = ()
    """The time ranges in which the holders of recently expired leases went silent."""
    gone_ms: int = 0
    """The latest time at which a missing holder exited, or sent its last renewal.

    Added in feature level 12.
    """


class IdleLoss(Record, frozen=True):
    """A holder whose session expired while the holder had no leases: see `holders/brakes/idle_holders.py`.

    Added in feature level 12.
    """

    namespace: str
    holder: str
    heard_ms: int
    lost_ms: int
    is_silent: bool
    """True if the holder seems not to have exited: an exit would have closed its stream, but no close was recorded."""
    has_exited: bool
    verdict: CutVerdict = CutVerdict()


class BrakeReview(Record, frozen=True):
    """The result of checking whether a brake engaged because of an outage, or because of a deliberate shutdown.

    See `holders/brakes/scale_ins.py`.

    Added in feature level 12.
    """

    scope: str
    began_ms: int
    """When the holders that caused the brake to engage went missing."""
    suspects: tuple[HolderKey, ...] | None
    """The holders that caused the brake to engage and have not exited.

    None means that they are not listed, so any missing holder may be among them.
    """
    unconfirmed: tuple[str, ...]
    """The namespaces whose holders may be missing because of an outage, such as a failure of the only proxy."""
    confirmed: tuple[str, ...] = ()
    """The namespaces in which an outage is ruled out.

    In each of them, either a holder that was already running has renewed since the others went missing, or the missing
    holders were replaced.
    """
    scaled_in: tuple[str, ...] = ()
    """The namespaces whose missing holders were shut down on purpose.

    There the brake delays only the cleanups of resources that a missing holder may be using.
    """
    checked_ms: int = 0
    renewed_ms: int = 0
    """When the brake's periodic check last found a holder that is still renewing."""


class FleetSettings(Record, frozen=True):
    """The thresholds at which the cluster-wide brake engages.

    That brake counts missing holders across all namespaces.
    """

    enabled: bool = True
    holders_min: int = 5
    """The minimum number of holders that must be missing for the brake to engage."""
    share: float = 0.5
    """The fraction of all holders that the missing holders must exceed for the brake to engage."""


class FleetBrake(Record, frozen=True):
    """The settings and state of the cluster-wide brake.

    Added in feature level 4.
    """

    settings: FleetSettings = FleetSettings()
    revision: int = 1
    engaged: bool = False
    since_ms: int = 0
    reason: str = ""
    known_holders: int = 0
    """How many holders there were when the brake engaged."""
    checked_ms: int = 0
    """When the engaged brake last checked whether its holders have returned."""
    cleanups_not_before_ms: int = 0
    """When cleanups may start again after the cluster-wide brake was released.

    Until then, returning holders can lease their orphans again.
    """
