"""GarbageTruck deletes temporary files, folders and objects once no program uses them, even after a crash.

A program holds a *lease* on each file that it needs, and this client renews the lease in the background. When the last
lease has ended and a waiting time (the *grace*) has passed, the GarbageTruck cluster deletes the file.

Start with these functions, which work in both `with` and `async with`:

- `temp_file` and `temp_dir` create a temporary file or folder.
- `use` protects a temporary file or folder that another program has created.

`erase` deletes a file for good, also if it was kept or is in the trash.

To lease anything else, such as a database row, or to manage the cluster, get a client from `connect` (for asyncio) or
`connect_sync`. Every error that the cluster reports is a `GarbageTruckError`.

The client finds the cluster through GARBAGETRUCK_ENDPOINTS. By default it calls the trial cluster that the command
`garbagetruck up` starts. For tests, use `garbagetruck.testing`. For the manual, run `garbagetruck docs`.

Example:
    import garbagetruck

    with garbagetruck.temp_dir() as work:  # deleted after the block
        (work.path / "notes.txt").write_text("in use")

    with garbagetruck.temp_file() as report:
        report.path.write_text("done")
        report.keep_as(report.path.parent / "report.txt")  # permanent
"""

# This module re-exports the public names of `garbagetruck.client`, and must not depend on the cluster's code. It
# imports each name at its first use, so that `garbagetruck.cluster.machine` and other pure packages can be imported
# without gRPC or the client. `base/forking.py` explains how importing the client avoids affecting other libraries.
#
# The folders `cluster`, `storage`, `survey`, `cli`, `client`, `chaos`, `testing` and `v1` beside this file are symbolic
# links in a checkout and real folders in an installed wheel: see `docs/decisions/0001-import-package-by-symlinks.md`.

from garbagetruck import installation  # noqa: F401  # importing this module checks the installation
lazy from garbagetruck.client import (
    AsyncTemporary,
    Cleanup,
    CleanupConflict,
    DeadlineExceeded,
    Erasure,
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
    NotErased,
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
    erase,
    host_id,
    temp_dir,
    temp_file,
    use,
)

__all__ = [
    "AsyncTemporary",
    "Cleanup",
    "CleanupConflict",
    "DeadlineExceeded",
    "Erasure",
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
    "NotErased",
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
    "erase",
    "host_id",
    "temp_dir",
    "temp_file",
    "use",
]

__version__ = "0.9.0"


def __dir__() -> list[str]:
    """List only the public names."""
    return sorted(__all__)
