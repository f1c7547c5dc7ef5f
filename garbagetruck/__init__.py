"""GarbageTruck: leases on external resources, and their cleanup when the last lease is gone.

Duty: the public names of the Python client, re-exported from `garbagetruck.client`.
Invariant: importing this package imports neither grpc nor the client; the names below are resolved at their first
use (PEP 562), so that the pure parts, such as `garbagetruck.cluster.machine`, can be imported alone. Importing
the client changes nothing for other libraries: see `base/forking.py`.
It must not know: anything of the cluster.

The folders `cluster`, `storage`, `cli`, `client`, `chaos`, `testing` and `v1` beside this file are symbolic links in a
checkout and real folders in an installed wheel: see `docs/decisions/0001-import-package-by-symlinks.md`.
"""

from importlib import import_module

from garbagetruck import moved  # noqa: F401  # it keeps old import paths working

TYPE_CHECKING = False  # importing `typing` would take a fifth of `garbagetruck --help`

if TYPE_CHECKING:
    from garbagetruck.client import (
        AsyncTemporary,
        Cleanup,
        CleanupConflict,
        DeadlineExceeded,
        EventsLost,
        GarbageTruckError,
        Gone,
        HostError,
        HostInUse,
        InvalidArgument,
        KeptByOthers,
        Lease,
        LeaseEnded,
        LeaseLost,
        LeaseNotFound,
        LeaseRequest,
        Lost,
        NotFound,
        OutcomeUnknown,
        PermissionDenied,
        PreconditionFailed,
        QuotaExceeded,
        Refused,
        ResourceBeingCleaned,
        ResourceNotFound,
        ServerFault,
        Session,
        SessionEnded,
        SessionLost,
        SyncLease,
        SyncSession,
        SyncTruck,
        TargetInUse,
        TargetOverlaps,
        Task,
        Temporary,
        Tls,
        Truck,
        Unauthenticated,
        Unavailable,
        connect,
        connect_sync,
        host_id,
        take_over,
        temp_dir,
        temp_file,
        use,
    )

__all__ = [
    "AsyncTemporary",
    "Cleanup",
    "CleanupConflict",
    "DeadlineExceeded",
    "EventsLost",
    "GarbageTruckError",
    "Gone",
    "HostError",
    "HostInUse",
    "InvalidArgument",
    "KeptByOthers",
    "Lease",
    "LeaseEnded",
    "LeaseLost",
    "LeaseNotFound",
    "LeaseRequest",
    "Lost",
    "NotFound",
    "OutcomeUnknown",
    "PermissionDenied",
    "PreconditionFailed",
    "QuotaExceeded",
    "Refused",
    "ResourceBeingCleaned",
    "ResourceNotFound",
    "ServerFault",
    "Session",
    "SessionEnded",
    "SessionLost",
    "SyncLease",
    "SyncSession",
    "SyncTruck",
    "TargetInUse",
    "TargetOverlaps",
    "Task",
    "Temporary",
    "Tls",
    "Truck",
    "Unauthenticated",
    "Unavailable",
    "__version__",
    "connect",
    "connect_sync",
    "host_id",
    "take_over",
    "temp_dir",
    "temp_file",
    "use",
]

__version__ = "0.7.0"

_CLIENT_NAMES = frozenset(__all__) - {"__version__"}


def _resolve(name: str) -> object:
    """Resolve a public client name at its first use; any other name is an `AttributeError`."""
    if name not in _CLIENT_NAMES:
        message = f"module {__name__!r} has no attribute {name!r}"
        raise AttributeError(message)
    value: object = getattr(import_module("garbagetruck.client"), name)
    globals()[name] = value
    return value


if not TYPE_CHECKING:  # a type checker would accept any name from a module with this hook
    __getattr__ = _resolve


def __dir__() -> list[str]:
    """List the public names, resolved or not."""
    return sorted(__all__)
