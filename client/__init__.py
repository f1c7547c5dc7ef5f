"""The Python client of the public API, for asyncio and for synchronous code.

Users may rely on the names that this module exports. `X as X` says so to type checkers.
"""
# ruff: noqa: I001 - it would give each name a statement of its own

import types
import typing

from garbagetruck.base.hosts import HostError as HostError, host_id as host_id
from garbagetruck.base.quorum import Quorum as Quorum
from garbagetruck.base.space import Space as Space
from garbagetruck.client.calls.snapshots import Snapshot as Snapshot, SnapshotCheck as SnapshotCheck
from garbagetruck.client.calls.targets import (
    Inspection as Inspection,
    Standing as Standing,
    TargetStanding as TargetStanding,
)
from garbagetruck.client.connection.caller import Listing as Listing, Page as Page
from garbagetruck.client.connection.credentials import Tls as Tls
from garbagetruck.client.errors import (
    CleanupConflict as CleanupConflict,
    DeadlineExceeded as DeadlineExceeded,
    EventsLost as EventsLost,
    GarbageTruckError as GarbageTruckError,
    Gone as Gone,
    HostInUse as HostInUse,
    InvalidArgument as InvalidArgument,
    KeptByOthers as KeptByOthers,
    LeaseEnded as LeaseEnded,
    LeaseLost as LeaseLost,
    LeaseNotFound as LeaseNotFound,
    NotFound as NotFound,
    OutcomeUnknown as OutcomeUnknown,
    PermissionDenied as PermissionDenied,
    PreconditionFailed as PreconditionFailed,
    QuotaExceeded as QuotaExceeded,
    Refused as Refused,
    ResourceBeingCleaned as ResourceBeingCleaned,
    ResourceInUse as ResourceInUse,
    ResourceNotFound as ResourceNotFound,
    ServerFault as ServerFault,
    SessionEnded as SessionEnded,
    SessionLost as SessionLost,
    TargetInUse as TargetInUse,
    TargetOverlaps as TargetOverlaps,
    Unauthenticated as Unauthenticated,
    Unavailable as Unavailable,
)
from garbagetruck.client.lease import Lease as Lease, Lost as Lost
from garbagetruck.client.records import (
    Claim as Claim,
    Cleanup as Cleanup,
    CleanupOutcome as CleanupOutcome,
    CleanupStep as CleanupStep,
    ExpectedEnd as ExpectedEnd,
    Hold as Hold,
    Holder as Holder,
    LeaseRequest as LeaseRequest,
    LeaseState as LeaseState,
    LeaseSummary as LeaseSummary,
    PendingCleanup as PendingCleanup,
    Resource as Resource,
    ResourceState as ResourceState,
    SessionRecord as SessionRecord,
    SessionState as SessionState,
    Verdict as Verdict,
)
from garbagetruck.client.records.history import (
    History as History,
    HistoryCause as HistoryCause,
    HistoryGap as HistoryGap,
    HistoryOutcome as HistoryOutcome,
    HistoryRow as HistoryRow,
)
from garbagetruck.client.records.overview import (
    AbsentHost as AbsentHost,
    AcceptedStores as AcceptedStores,
    AccessStatus as AccessStatus,
    Bounds as Bounds,
    Brake as Brake,
    BrakeState as BrakeState,
    CleanupSettings as CleanupSettings,
    CleanupStatus as CleanupStatus,
    ClusterStatus as ClusterStatus,
    Event as Event,
    Expiry as Expiry,
    Grant as Grant,
    GrantsCheck as GrantsCheck,
    Handler as Handler,
    Identity as Identity,
    KeepStatus as KeepStatus,
    Limits as Limits,
    Member as Member,
    MemberRole as MemberRole,
    Namespace as Namespace,
    NodeRole as NodeRole,
    NodeStatus as NodeStatus,
    Notice as Notice,
    OverdueCleanup as OverdueCleanup,
    Refusals as Refusals,
    Removed as Removed,
    Usage as Usage,
    Worker as Worker,
)
from garbagetruck.client.records.story import Obstacle as Obstacle, Story as Story
from garbagetruck.client.session import Session as Session
from garbagetruck.client.shared import take_over as take_over, temp_dir as temp_dir, temp_file as temp_file, use as use
from garbagetruck.client.sync import (
    SyncLease as SyncLease,
    SyncSession as SyncSession,
    SyncTruck as SyncTruck,
    connect_sync as connect_sync,
)
from garbagetruck.client.temporary.blocks import AsyncTemporary as AsyncTemporary, Temporary as Temporary
from garbagetruck.client.truck import Truck as Truck, connect as connect
from garbagetruck.client.worker.tasks import Task as Task
from garbagetruck.client.world import World as World, real_world as real_world

if not typing.TYPE_CHECKING:
    __all__ = [name for name, each in vars().items() if name[0] != "_" and not isinstance(each, types.ModuleType)]
