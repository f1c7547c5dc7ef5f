"""Offers the reader of a kept or untracked thing a lease, for which an erasure then waits (I20).

Invariants:
- A reader who gets no offer goes on without a lease. So nothing here makes a `use` fail.
- Such a lease delays the erasures of every namespace, so it needs the right to inspect the target.
"""

import xxhash

from garbagetruck.base.targets import TARGET_BYTES_MAX
from garbagetruck.cluster.access.grants import LEASE
from garbagetruck.cluster.api import errors
from garbagetruck.cluster.api.call import Call
from garbagetruck.cluster.api.parsing import check_text
from garbagetruck.cluster.machine.records.operations import AcquireLease
from garbagetruck.v1.temporary_pb2 import ReadingOffer


def make_offer(call: Call, target: str) -> ReadingOffer | None:
    """Return what the caller should lease while it uses this target, or None if it can get no such lease."""
    grant = call.rights.effective_grant
    example = AcquireLease(0, call.namespace, "", "", "", "", 0, reads=target)
    if call.node.machine.check_feature_level((example,)) or not (grant.can(LEASE) and grant.may_scan(target)):
        return None
    prefixes = ("", *(each for each in grant.resources if each.endswith("/")))
    names = (prefix + _build_name(target) for prefix in prefixes)
    name = next((each for each in names if grant.covers(call.namespace, each)), None)
    return None if name is None else ReadingOffer(resource=name, reads=target)


def authorize(call: Call, asked: AcquireLease) -> None:
    """Raise `CallError` unless an acquire with `reads` follows an offer that the caller could get."""
    check_text("reads", asked.reads, TARGET_BYTES_MAX)
    if asked.cleanup is not None or not asked.resource.endswith(_build_name(asked.reads)):
        raise errors.invalid("reads", "must come with the resource of its ReadingOffer, and without a cleanup")
    if not call.rights.effective_grant.may_scan(asked.reads):
        call.rights.deny(f'delay the erasure of "{asked.reads}"', call.rights.grant.cleanups)


def _build_name(target: str) -> str:
    """Return the name that all readers of a target share. No keep has this name, and no target is too long for it."""
    return f"reading/{xxhash.xxh3_128_hexdigest(target.encode())}"
