"""GarbageTruck deletes temporary files, folders and objects once no program uses them, even after a crash.

A program holds a *lease* on each file that it needs, and this client renews the lease in the background. When the last
lease has ended and a waiting time (the *grace*) has passed, the GarbageTruck cluster deletes the file.

Start with these functions, which work in both `with` and `async with`:

- `temp_file` and `temp_dir` create a temporary file or folder.
- `use` and `take_over` protect a temporary file or folder that another program has created.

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
# imports each name at first use (PEP 562), so that `garbagetruck.cluster.machine` and other pure packages can be
# imported without gRPC or the client. `base/forking.py` explains how importing the client avoids affecting other
# libraries.
#
# The folders `cluster`, `storage`, `cli`, `client`, `chaos`, `testing` and `v1` beside this file are symbolic links in
# a checkout and real folders in an installed wheel: see `docs/decisions/0001-import-package-by-symlinks.md`.

from importlib import import_module

from garbagetruck import installation  # noqa: F401  # importing this module checks the installation

# This is not imported from `typing`, which would take a fifth of the run time of `garbagetruck --help`. Without the
# annotation, editors that use Jedi would treat the imports below as dead code, and show no help for any of these names.
TYPE_CHECKING: bool = False

if TYPE_CHECKING:
    from garbagetruck.client import (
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
    "take_over",
    "temp_dir",
    "temp_file",
    "use",
]

__version__ = "0.9.0"

_CLIENT_NAMES = frozenset(__all__) - {"__version__"}


def _import_public_name(name: str) -> object:
    """Import and cache a public name of the client. Raise `AttributeError` for any other name."""
    if name not in _CLIENT_NAMES:
        message = f"module {__name__!r} has no attribute {name!r}"
        raise AttributeError(message)
    value: object = getattr(import_module("garbagetruck.client"), name)
    globals()[name] = value
    return value


if not TYPE_CHECKING:  # a type checker that saw `__getattr__` would accept misspelled names
    __getattr__ = _import_public_name


def __dir__() -> list[str]:
    """List all public names, including those that have not been imported yet."""
    return sorted(__all__)
