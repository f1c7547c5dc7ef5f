"""The simulated jobs that use `temp_file`, `temp_dir` and `use`.

The jobs report their progress to the *oracle*, the part of the simulator that checks the invariants.

A temporary folder is simulated as two objects: one at the folder's own key, and one at that key plus `PART`.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from garbagetruck.base.units import NS_PER_S
from garbagetruck.chaos.simulator.programs.oracle import TEMPORARY, Block, Intent, Ticket
from garbagetruck.chaos.simulator.programs.program import TTL_S, JobFailed, Program, is_refused_by_erasure
from garbagetruck.chaos.simulator.programs.stores import BUCKET
from garbagetruck.client.errors import (
    InvalidArgument,
    MemoryLow,
    OutcomeUnknown,
    QuotaExceeded,
    Refused,
    ResourceBeingCleaned,
    ResourceNotFound,
    StorageLow,
    Unavailable,
)
from garbagetruck.client.temporary.blocks import AsyncTemporary

PART = "/part"
FOLDER_SUFFIXES = ("", "", "", "/")
"""The suffixes that simulated programs append to their folder's URL.

The suffix "/" can lead to a double slash in the URL, which the store preserves.
"""
USED = (TEMPORARY, "previews/", "uploads/", "albums/")
"""The key prefixes of the objects that the `use` job picks. All but the first are written under `session.lease`."""
LATEST = 6
"""A job picks its object or ticket from this many most recent ones.

As a result, a ticket may be delivered late, repeatedly or never.
"""
STEP_S = (0.0, 0.0, 0.1, 2.0)
KEEP_SHARE = 0.25
"""The probability that a job keeps its object, rather than handing it over with a ticket."""
RETRIES_LATER = 0.3


async def temp(program: Program) -> None:
    """Create a temporary file or folder, write it, and work on it."""
    truck = program.truck
    asked_ns = program.now_ns
    folder = f"{BUCKET}/{TEMPORARY}{program.chance.choice(FOLDER_SUFFIXES)}"
    make_temporary = program.chance.choice((truck.temp_file, truck.temp_dir))
    async with make_temporary(folder, ttl=TTL_S) as held:
        assert held.lease is not None, "a new temporary object must have a lease"
        with _track_block(program, held, asked_ns) as block:
            for thing in block.things:
                program.write(thing, held.lease)
            await _work_on_temporary_object(program, held, block, is_maker=True)


async def use(program: Program) -> None:
    """Call `use` on another job's object, which may be inside a folder, kept, deleted, or not written yet."""
    written = [each for each in program.oracle.written if each.startswith(USED)][-LATEST:]
    thing = program.chance.choice([*written, program.pick_shared_name("previews")])
    asked_ns = program.now_ns
    is_folder = thing + PART in program.oracle.written
    url = f"{BUCKET}/{thing}/" if is_folder else f"{BUCKET}/{thing}"
    with _report_object_gone_errors(program, thing):
        async with program.truck.use(url, ttl=TTL_S) as held:
            with _track_block(program, held, asked_ns) as block:
                await _work_on_temporary_object(program, held, block)


async def receive(program: Program) -> None:
    """Receive a ticket, and end it after the work."""
    await _receive_ticket(program, may_put_off=False)


async def retry_later(program: Program) -> None:
    """Receive a ticket, but sometimes leave it for a later retry."""
    await _receive_ticket(program, may_put_off=True)


async def _receive_ticket(program: Program, *, may_put_off: bool) -> None:
    """Work on the object of a random recent ticket."""
    queue = [each for each in program.oracle.tickets if each.text][-LATEST:]
    if not queue:
        return
    ticket = program.chance.choice(queue)
    asked_ns = program.now_ns
    held = None
    ticket.deliveries += 1
    try:
        with _report_object_gone_errors(program, ticket.thing, ticket):
            async with program.truck.use(ticket.text, ttl=TTL_S) as held:
                with _track_block(program, held, asked_ns) as block:
                    await _work_on_temporary_object(program, held, block)
                    if may_put_off and program.chance.happens(RETRIES_LATER):
                        return
                    ticket.may_have_ended = True
                    done_ns = program.now_ns
                    await held.end_ticket()
                    await asyncio.sleep(program.chance.choice(STEP_S))
    except (StorageLow, MemoryLow, QuotaExceeded) as error:
        if held is None:
            program.oracle.check_receiver_refusal(ticket, error.message)
        raise
    ticket.has_ended = lambda: program.stopped_ns < asked_ns and program.oracle.restored_ns < done_ns


async def keep_found(program: Program) -> None:
    """Keep an untracked object (a photo), although another job may lease its folder (an album) as temporary."""
    thing = program.new_name(program.pick_shared_name("albums"))
    if program.store.requests_in_flight and not program.application.by_workers:
        # The photo is written without a fencing token, so a delete request that is still in flight could remove it.
        return
    program.store.write(thing, 0)
    async with program.truck.use(f"{BUCKET}/{thing}", ttl=TTL_S) as held:
        # The cluster may rightly delete the photo during this block: a lease on its folder makes the photo temporary.
        block = Block(program.name, [thing], lambda: True)
        await _keep_and_report(program, held, block, is_maker=False)


@contextmanager
def _report_object_gone_errors(program: Program, thing: str, ticket: Ticket | None = None) -> Iterator[None]:
    """Have the simulator check any error from the `with` body that says the object is missing or being cleaned."""
    asked_ns = program.now_ns
    program.note(f"asks for {thing}: {ticket=}")
    try:
        yield
    except (ResourceNotFound, ResourceBeingCleaned) as error:
        program.oracle.check_reported_gone(thing, ticket, asked_ns, error.message)
        raise


@contextmanager
def _track_block(program: Program, held: AsyncTemporary, asked_ns: int) -> Iterator[Block]:
    """Tell the simulator's checker of invariants that a temporary object is in use during the `with` statement."""
    oracle = program.oracle
    lease = held.lease
    thing = held.key.removesuffix("/")
    things = [thing, thing + PART] if held.key.endswith("/") else [thing]
    is_lost = (
        program.make_deletion_allowed_predicate(asked_ns, None, lease, things, reads=False) if lease else lambda: False
    )
    session_id = lease.session_id if lease else ""
    # If no node has the store's handler, `use` cannot ask whether an untracked key outside `tmp/` exists.
    had_no_handler = len(program.endpoints) == 1 and program.application.stores.has_lacked_handler
    is_unchecked = had_no_handler and not lease and not thing.startswith(TEMPORARY)

    def is_excused() -> bool:
        relies_on_keep = block.has_kept or not lease
        is_erased = relies_on_keep and any(oracle.was_marked_since(each, asked_ns) for each in things)
        return is_unchecked or is_erased or is_lost() or oracle.may_lose_keep(thing)

    block = Block(program.name, things, is_excused, session_id)
    if not is_unchecked:
        program.application.erasures.check_grant("a block", [thing], asked_ns)
    oracle.check_block_start(block, lease.generation if lease else 0)
    with program.track_block(block, f"{thing} with {lease and lease.fencing_token}"):
        yield block


async def _work_on_temporary_object(
    program: Program, held: AsyncTemporary, block: Block, *, is_maker: bool = False
) -> None:
    """Up to twice, at random, keep the temporary object or hand it over. Then simulate the job's work."""
    for _ in range(program.chance.randrange(3)):
        await asyncio.sleep(program.chance.choice(STEP_S))
        if block.things[0] not in program.store.objects:
            raise JobFailed("the temporary object does not exist")
        if program.chance.happens(KEEP_SHARE):
            await _keep_and_report(program, held, block, is_maker=is_maker)
            continue
        try:
            await _hand_over_with_ticket(program, held, block.things[0])
        except OutcomeUnknown, Unavailable:  # The manual advises retrying after these errors.
            await _hand_over_with_ticket(program, held, block.things[0])
    await program.simulate_work(held.lease)


async def _keep_and_report(program: Program, held: AsyncTemporary, block: Block, *, is_maker: bool) -> None:
    """Keep a temporary object, and report the keep to the simulator's checker of invariants (the oracle).

    A restore cannot undo the keep if the program stays up to repeat it, or if the backup has no record of the object.
    """
    oracle = program.oracle
    lease = held.lease
    sent_ns = program.now_ns
    if lease and lease.lost.is_given_back:
        return await held.keep()
    intent = Intent(lease.resource if lease else str(held), block.things, sent_ns, renews=not lease)
    if lease:
        intent.outlasts_restore = lambda: (
            program.must_have_resent_keep(intent, sent_ns) or (is_maker and lease.generation in oracle.lost_tokens)
        )
    oracle.confirmations.append(intent)
    had_kept = block.has_kept
    block.has_kept = True
    try:
        await held.keep()
    except InvalidArgument:
        oracle.confirmations.remove(intent)
        raise
    except Refused as error:
        if is_refused_by_erasure(error) and not intent.may_be_undone:
            oracle.confirmations.remove(intent)
            block.has_kept = had_kept
        raise
    program.note(f"has confirmed {block.things[0]}")
    if not had_kept:
        program.application.erasures.check_grant("a keep", block.things[:1], sent_ns)
    return oracle.record_confirmation(intent, program.now_ns)


async def _hand_over_with_ticket(program: Program, held: AsyncTemporary, thing: str) -> None:
    """Request a ticket for an object, and report the ticket to the simulator's checker of invariants (the oracle).

    If the call fails, the client must cancel any ticket that the cluster has issued, unless the program stops first.
    """
    ttl_s = program.chance.choice(program.application.ticket_ttls_s)
    asked_ns = program.now_ns
    ticket = Ticket(thing.removesuffix(PART), asked_ns + ttl_s * NS_PER_S, is_lasting=ttl_s > 2 * TTL_S)
    ticket.has_ended = lambda: not ticket.text and program.stopped_ns < asked_ns
    program.oracle.tickets.append(ticket)
    ticket.text = await held.hand_over(ttl_s)
    ticket.answered_ns = program.now_ns
    program.note(f"hands over {ticket}")
    program.application.erasures.check_grant("a ticket", [thing], asked_ns)
