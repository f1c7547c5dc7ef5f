"""Tests whether the handler can work in its containers, for `probe` and `config check`.

Invariant: nothing here changes anything. The one deletion names a reserved key, and an ETag that no blob has.

Its code runs on the connection's event loop.
"""

import asyncio
from contextlib import aclosing

from garbagetruck.cluster.handlers import RESERVED_PREFIX
from garbagetruck.cluster.handlers.azure.contents import Entry
from garbagetruck.cluster.handlers.azure.errors import BLOB_NOT_FOUND, CONDITION_NOT_MET, AzureError, HierarchicalError
from garbagetruck.cluster.handlers.azure.looks import BLOBS, Looks
from garbagetruck.cluster.handlers.buckets import Buckets, to_key_prefix
from garbagetruck.cluster.handlers.examining import Findings
lazy from garbagetruck.cluster.handlers.azure.connection import Connection

CHECK_S_MAX = 20.0
PROBE_NAME = f"{RESERVED_PREFIX}probe"
_NO_ETAG = "0x0"


async def probe_containers(connection: Connection, containers: Buckets) -> None:
    """Raise `ValueError` if the account has a hierarchical namespace, or if no container can be listed.

    One missing or forbidden container does not disable the others.
    """
    errors = await asyncio.gather(*(_try_listing(connection, name, each[0]) for name, each in containers.items()))
    for container, error in zip(containers, errors, strict=True):
        if isinstance(error, HierarchicalError) or all(errors):
            raise ValueError(f"container {container}: {error}")


async def reach_account(connection: Connection, containers: Buckets) -> None:
    """Raise `AzureError` unless Azure answers. Even a refusal is an answer."""
    container, prefixes = next(iter(containers.items()))
    try:
        await connection.find_blob(container, to_key_prefix(prefixes[0]) + PROBE_NAME)
    except AzureError as error:
        if not (error.code or error.put_off):
            raise


async def examine_containers(connection: Connection, containers: Buckets) -> Findings:
    """Try to list and to delete below each configured prefix, and return what is wrong."""
    problems: list[str] = []
    warnings: list[str] = []
    try:
        async with asyncio.timeout(CHECK_S_MAX):
            for container, prefixes in containers.items():
                for prefix in prefixes:
                    error = await _try_listing(connection, container, prefix)
                    error = error or await _try_deleting(connection, container, prefix)
                    if error is not None and error.put_off:
                        warnings.append(f"{container}/{prefix}: it cannot tell, because {error}; check again later")
                    elif error is not None:
                        problems.append(f"{container}/{prefix}: {error}")
    except TimeoutError:
        problems.append(f"Azure did not answer in {CHECK_S_MAX:g} s; check that the account is reachable")
    return Findings(problems=problems, warnings=warnings)


async def _try_listing(connection: Connection, container: str, allowed: str) -> AzureError | None:
    try:
        async with aclosing(connection.list_pages(container, to_key_prefix(allowed), BLOBS, 1)) as pages:
            await anext(pages)
        await Looks(connection).require_flat_namespace(container)
    except AzureError as error:
        return error
    return None


async def _try_deleting(connection: Connection, container: str, allowed: str) -> AzureError | None:
    try:
        await connection.delete(container, Entry(key=to_key_prefix(allowed) + PROBE_NAME, etag=_NO_ETAG))
    except AzureError as error:
        return None if error.code in (BLOB_NOT_FOUND, CONDITION_NOT_MET) else error
    return AzureError("the store ignores If-Match, so a late deletion could remove a newer blob; use Azure or Azurite")
