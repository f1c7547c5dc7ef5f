"""Cleanup calls as the executor makes them, and a handler over a folder of its own."""

import time
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from unittest.mock import ANY

from garbagetruck.cluster.cleanup.attempt import idempotency_key
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.file import FileHandler, make_file_handler_factory
from garbagetruck.cluster.handlers.interface import CleanupCall, CleanupResult, Handler
from garbagetruck.cluster.handlers.observations import ObserveCall

CLUSTER_ID = "cluster-1"
DELETED = CleanupResult.done(removed_bytes=ANY)
"""Equals a deletion of any size."""
CLOCK_REALTIME_COARSE = 5
"""Linux stamps files by this clock, which advances every few milliseconds."""


def call_of(
    handler: Handler,
    parameters: Mapping[str, str],
    *,
    token: int = 100,
    identity: str = "",
    generation: int = 7,
    attempt: int = 1,
    resource: str = "r",
    cluster_id: str = CLUSTER_ID,
    remaining_s: Callable[[], float] = lambda: 30.0,
    still_leading: Callable[[], bool] = lambda: True,
) -> CleanupCall:
    return CleanupCall(
        cluster_id=cluster_id,
        namespace="default",
        resource=resource,
        generation=generation,
        parameters=parameters,
        target=handler.canonical_target(parameters),
        fencing_token=token,
        idempotency_key=idempotency_key(cluster_id, "default", resource, generation),
        identity=identity,
        attempt=attempt,
        remaining_s=remaining_s,
        still_leading=still_leading,
    )


async def clean(
    handler: Handler, path: str, *, token: int = 100, generation: int = 7, attempt: int = 1
) -> CleanupResult:
    """Observe and clean, as one attempt does."""
    parameters = {"path": path}
    identity = await handler.observe(parameters)
    call = call_of(handler, parameters, token=token, identity=identity, generation=generation, attempt=attempt)
    return await handler.clean(call)


@asynccontextmanager
async def file_handler(root: Path, **options: object) -> AsyncIterator[FileHandler]:
    """A started `file` handler; each stands for a process of its own, with its own descriptors and locks.

    It has a trash only if `options` ask for one.
    """
    handler = make_file_handler_factory(run_directly)({"roots": [str(root)], "trash": "0s", **options}, "file")
    await handler.start()
    try:
        yield handler
    finally:
        await handler.stop()


def observe_calls(parameters):
    """What the executor asks about cleanups that an operator has ordered."""
    return [ObserveCall(parameters=each, witness=None) for each in parameters]


def names_in(root: Path) -> set[str]:
    """Everything below a root but the fence."""
    return {str(path.relative_to(root)) for path in root.rglob("*") if not path.name.startswith(".garbagetruck-fence-")}


def wait_for_a_new_timestamp() -> None:
    """Return when a change to a file gets a later time than all changes so far."""
    now_ns = time.time_ns()
    while time.clock_gettime_ns(CLOCK_REALTIME_COARSE) <= now_ns:
        time.sleep(0.001)


def descriptors_in(root: Path) -> int:
    """How many are open on a root or below it. Other threads and the garbage collector change the total."""
    count = 0
    for link in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):
            count += link.readlink().is_relative_to(root.resolve())
    return count
