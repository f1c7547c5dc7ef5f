"""Faults for a server: kill all its processes, or suspend them."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress

import psutil

from garbagetruck.storage.embedded.server import EmbeddedPostgres
from tests.cluster_fixtures.local import has_exited
from tests.support.waiting import until


def _suspend_postmaster(server: EmbeddedPostgres) -> list[psutil.Process]:
    """Return all processes of the server, which can start no more."""
    assert server.pid is not None
    postmaster = psutil.Process(server.pid)
    postmaster.suspend()
    until(lambda: postmaster.status() == psutil.STATUS_STOPPED)
    return [postmaster, *postmaster.children(recursive=True)]


def kill(server: EmbeddedPostgres) -> None:
    """Kill every process of the server, as if its machine were gone."""
    family = _suspend_postmaster(server)
    for process in family:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    until(lambda: all(has_exited(process.pid) for process in family))
    server.stop()
    assert server.pid is None


@contextmanager
def stopped(server: EmbeddedPostgres) -> Iterator[None]:
    """Connections stay open, new ones are accepted by the kernel, and nobody answers."""
    family = _suspend_postmaster(server)
    for process in family:
        with suppress(psutil.NoSuchProcess):
            process.suspend()
    try:
        yield
    finally:
        for process in family:
            with suppress(psutil.NoSuchProcess):
                process.resume()
