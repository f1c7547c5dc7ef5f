"""The lease of a `use` block on a kept or untracked thing, for which an erasure waits (I20).

Nothing else deletes such a thing. So a block that cannot get this lease, or loses it, goes on without it.
"""

from garbagetruck.client.connection.caller import to_seconds
from garbagetruck.client.connection.failures import is_being_erased
from garbagetruck.client.errors import GarbageTruckError
from garbagetruck.client.records.leases import LeaseRequest
from garbagetruck.client.session import Session
from garbagetruck.client.session.holdings import Block
from garbagetruck.client.temporary.leasing import logger
from garbagetruck.client.temporary.state import BlockState, Held
from garbagetruck.v1.temporary_pb2 import ReadingOffer


async def take_offer(block: BlockState, held: Held, offer: ReadingOffer) -> bool:
    """Try to take the lease, and store it in `held`. Return False if an erasure has come first."""

    def record_lease(_: Session, lease_block: Block) -> None:
        held.reading = lease_block

    asked = LeaseRequest(resource=offer.resource, reads=offer.reads, labels=block.labels)
    try:
        await block.runner.run(block.leasing.acquire(asked, to_seconds(block.terms.ttl, "ttl"), record_lease))
    except GarbageTruckError as error:
        held.reading = None
        logger.info("an erasure of %s would not wait for this block: %s", block, error.message)
        return not is_being_erased(error)
    return True
