"""Mistakes that mypy has to find. Nothing runs this file, and `make types` checks it.

Each mistake has a `type: ignore`. If mypy stops finding one, it reports that comment as unused.
"""
# ruff: noqa: F401, F403, F405 - the imports are what is tested

from garbagetruck import temp_flie  # type: ignore[attr-defined]
from garbagetruck.client import *
from garbagetruck.client.connection.caller import Caller
from garbagetruck.client.connection.coalescing import RENEW, send
from garbagetruck.testing import Clustre  # type: ignore[attr-defined]
from garbagetruck.v1.lease_pb2 import GetLeaseRequest, RenewRequest


def star_import_brings_typed_names(truck: Truck) -> None:
    print(truck.aquire)  # type: ignore[attr-defined]


async def replies_have_typed_fields(caller: Caller) -> None:
    read = await caller.read(lambda stubs: stubs.lease.GetLease, None, GetLeaseRequest)
    print(read.message.laese)  # type: ignore[attr-defined]

    written = await caller.mutate(lambda stubs: stubs.lease.Renew, None, RenewRequest)
    print(written.message.remaining_s)  # type: ignore[attr-defined]

    coalesced = await send(caller, RENEW, "lease", None)
    print(coalesced.message.remaining_s)  # type: ignore[attr-defined]
