"""How errors of PostgreSQL and its driver are translated."""

import ssl

import asyncpg
import pytest

from garbagetruck.base.printing import HIDDEN
from garbagetruck.storage import errors
from garbagetruck.storage.postgres.connections import to_storage_error


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (asyncpg.DiskFullError("no space left on device"), errors.StorageFull),
        (asyncpg.QueryCanceledError("statement timeout"), errors.StorageTimedOut),
        (asyncpg.LockNotAvailableError("lock timeout"), errors.StorageTimedOut),
        (asyncpg.IdleInTransactionSessionTimeoutError("idle"), errors.StorageTimedOut),
        (asyncpg.DeadlockDetectedError("deadlock"), errors.StorageTimedOut),
        (asyncpg.CannotConnectNowError("starting up"), errors.StorageUnreachable),
        (asyncpg.AdminShutdownError("going away"), errors.StorageUnreachable),
        (asyncpg.TooManyConnectionsError("sorry, too many clients"), errors.StorageUnreachable),
        (asyncpg.ReadOnlySQLTransactionError("read-only"), errors.StorageUnreachable),
        (asyncpg.ConnectionDoesNotExistError("closed"), errors.StorageUnreachable),
        (asyncpg.InterfaceError("closed"), errors.StorageUnreachable),
        (asyncpg.InvalidPasswordError("no"), errors.StorageMisconfigured),
        (asyncpg.InvalidCatalogNameError("no such database"), errors.StorageMisconfigured),
        (asyncpg.InsufficientPrivilegeError("permission denied"), errors.StorageMisconfigured),
        (asyncpg.UndefinedTableError("no such table"), errors.StorageMisconfigured),
        (asyncpg.ClientConfigurationError("bad address"), errors.StorageMisconfigured),
        (asyncpg.PostgresSyntaxError("a bug"), errors.StorageFailed),
        (ssl.SSLCertVerificationError("self-signed"), errors.StorageMisconfigured),
        (ConnectionRefusedError("refused"), errors.StorageUnreachable),
        (TimeoutError(), errors.StorageTimedOut),
    ],
)
def test_driver_errors_become_storage_errors(error: Exception, expected: type[errors.StorageFailed]) -> None:
    found = to_storage_error(error, "archiving", ())
    assert type(found) is expected
    assert str(found).startswith("archiving in PostgreSQL: ")


@pytest.mark.parametrize("error", [AssertionError("a bug"), KeyError("a bug"), asyncpg.DataError("not a number")])
def test_bug_is_not_translated(error: Exception) -> None:
    assert to_storage_error(error, "archiving", ()) is None


def test_secret_is_masked_in_error() -> None:
    found = to_storage_error(asyncpg.PostgresError("login of u with hunter2 failed"), "archiving", ("hunter2",))
    assert str(found) == f"archiving in PostgreSQL: login of u with {HIDDEN} failed"


def test_each_error_has_exactly_one_category() -> None:
    for name, kind in vars(errors).items():
        if isinstance(kind, type) and issubclass(kind, errors.StorageError) and kind is not errors.StorageError:
            roots = (errors.StorageRefused, errors.StorageDamaged, errors.StorageFailed)
            assert sum(issubclass(kind, root) for root in roots) == 1, name
