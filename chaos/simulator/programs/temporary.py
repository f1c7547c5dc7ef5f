"""The jobs that use `temp_file`, `temp_dir`, `use` and `take_over`, and what they tell the oracle.

A temporary folder has two things: one under its own key, and one part.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from garbagetruck.base.units import NS_PER_S
from garbagetruck.chaos.simulator.programs.oracle import TEMPORARY, Block, Intent, Ticket
from garbagetruck.chaos.simulator.programs.program import TTL_S, JobFailed, Program
from garbagetruck.chaos.simulator.programs.stores import BUCKET
from garbagetruck.client.errors import (
    InvalidArgument,
    MemoryLow,
    OutcomeUnknown,
    QuotaExceeded,
    ResourceBeingCleaned,
    ResourceNotFound,
    StorageLow,
    Unavailable,
)
from garbagetruck.client.temporary.blocks import AsyncTemporary

PART = "/part"
SLIPS = ("", "", "", "/")
"""What programs append to the name of their folder. The store keeps a doubled slash."""
USED = (TEMPORARY, "previews/", "uploads/", "albums/")
"""Where `use` finds its things. `session.lease` makes those in the last three."""
LATEST = 6
"""Jobs choose among so many of the latest things and tickets. So a ticket arrives late, often, or never."""
STEP_S = (0.0, 0.0, 0.1, 2.0)
KEEPS = 0.25
"""The share of steps that keep. The others hand over."""
RETRIES_LATER = 0.3


async def temp(program: Program) -> None:
    """Make a temporary file or folder."""
    truck = program.truck
    asked_ns = program.now_ns
    folder = f"{BUCKET}/{TEMPORARY}{program.chance.choice(SLIPS)}"
    async with program.chance.choice((truck.temp_file, truck.temp_dir))(folder, ttl=TTL_S) as held:
        assert held.lease is not None, "a new thing has a lease"
        with _running(program, held, asked_ns) as block:
            for thing in block.things:
                program.write(thing, held.lease)
            await _work(program, held, block, is_maker=True)


async def use(program: Program) -> None:
    """Use what another job wrote, whether it is a part of a folder, kept or gone, or what it is about to write."""
    written = [each for each in program.oracle.written if each.startswith(USED)][-LATEST:]
    thing = program.chance.choice([*written, program.shared_name("previews")])
    asked_ns = program.now_ns
    url = f"{BUCKET}/{thing}{'/' if thing + PART in program.oracle.written else ''}"
    with _telling_if_gone(program, thing):
        async with program.truck.use(url, ttl=TTL_S) as held:
            with _running(program, held, asked_ns) as block:
                await _work(program, held, block)


async def take_over(program: Program) -> None:
    """Receive a ticket from a queue. A block that completes ends it."""
    await _receive(program, is_explicit=False)


async def end_ticket(program: Program) -> None:
    """Receive a ticket with `use`, and end it once the work is recorded. The job may also say "retry later"."""
    await _receive(program, is_explicit=True)


async def _receive(program: Program, *, is_explicit: bool) -> None:
    if not (queue := [each for each in program.oracle.tickets if each.text][-LATEST:]):
        return
    ticket = program.chance.choice(queue)
    asked_ns = program.now_ns
    held = None
    ticket.deliveries += 1
    try:
        with _telling_if_gone(program, ticket.thing, ticket):
            async with (program.truck.use if is_explicit else program.truck.take_over)(ticket.text, ttl=TTL_S) as held:
                with _running(program, held, asked_ns) as block:
                    await _work(program, held, block)
                    if is_explicit and program.chance.happens(RETRIES_LATER):
                        return
                    ticket.may_have_ended, done_ns = True, program.now_ns
                    if is_explicit:
                        await held.end_ticket()
                        await asyncio.sleep(program.chance.choice(STEP_S))
    except (StorageLow, MemoryLow, QuotaExceeded) as error:
        if held is None:
            program.oracle.turned_away(ticket, error.message)
        raise
    ticket.has_ended = lambda: program.stopped_ns < asked_ns and program.oracle.restored_ns < done_ns


async def keep_found(program: Program) -> None:
    """Keep a photo that nobody tracks, although a job may take its album for a temporary folder."""
    thing = program.new_name(program.shared_name("albums"))
    if program.store.under_way and not program.application.by_workers:
        return  # the nodes' handler relies on fencing in place of an embargo, and this write has no token
    program.store.write(thing, 0)
    async with program.truck.use(f"{BUCKET}/{thing}", ttl=TTL_S) as held:
        block = Block(program.name, [thing], lambda: True)  # a lease on the album makes it temporary
        await _keep(program, held, block, is_maker=False)


@contextmanager
def _telling_if_gone(program: Program, thing: str, ticket: Ticket | None = None) -> Iterator[None]:
    asked_ns = program.now_ns
    program.note(f"asks for {thing}: {ticket=}")
    try:
        yield
    except (ResourceNotFound, ResourceBeingCleaned) as error:
        program.oracle.called_gone(thing, ticket, asked_ns, error.message)
        raise


@contextmanager
def _running(program: Program, held: AsyncTemporary, asked_ns: int) -> Iterator[Block]:
    oracle = program.oracle
    lease = held.lease
    thing = held.key.removesuffix("/")
    things = [thing, thing + PART] if held.key.endswith("/") else [thing]
    is_lost = program.excuse(asked_ns, None, lease, things, reads=False) if lease else lambda: False
    session_id = lease.session_id if lease else ""
    # If no node has the handler, `use` of a plain key without an owner only warns that it protects nothing.
    had_no_handler = len(program.endpoints) == 1 and program.application.stores.has_lacked_handler
    is_warned = had_no_handler and not lease and not thing.startswith(TEMPORARY)

    def is_excused() -> bool:
        return is_warned or is_lost() or oracle.may_lose_keep(thing)

    block = Block(program.name, things, is_excused, session_id)
    oracle.granted(block, lease.generation if lease else 0)
    with program.running(block, f"{thing} with {lease and lease.fencing_token}"):
        yield block


async def _work(program: Program, held: AsyncTemporary, block: Block, *, is_maker: bool = False) -> None:
    for _ in range(program.chance.randrange(3)):
        await asyncio.sleep(program.chance.choice(STEP_S))
        if block.things[0] not in program.store.objects:
            raise JobFailed("it is not there")
        if program.chance.happens(KEEPS):
            await _keep(program, held, block, is_maker=is_maker)
            continue
        try:
            await _hand_over(program, held, block.things[0])
        except (OutcomeUnknown, Unavailable):  # as the manual says
            await _hand_over(program, held, block.things[0])
    await program.work(held.lease)


async def _keep(program: Program, held: AsyncTemporary, block: Block, *, is_maker: bool) -> None:
    """A restore cannot undo the keep of a program that comes back to repeat it, or of a thing that it does not know."""
    oracle = program.oracle
    lease = held.lease
    sent_ns = program.now_ns
    if lease and lease.lost.is_given_back:
        return await held.keep()
    intent = Intent(lease.resource if lease else str(held), block.things, sent_ns, renews=not lease)
    if lease:
        intent.outlasts_restore = lambda: (
            program.repeats(intent, sent_ns) or (is_maker and lease.generation in oracle.lost_tokens)
        )
    oracle.confirmations.append(intent)
    try:
        await held.keep()
    except InvalidArgument:
        oracle.confirmations.remove(intent)
        raise
    program.note(f"has confirmed {block.things[0]}")
    return oracle.confirmed(intent, program.now_ns)


async def _hand_over(program: Program, held: AsyncTemporary, thing: str) -> None:
    """The client takes back a ticket that it could not return."""
    ttl_s = program.chance.choice(program.application.ticket_ttls_s)
    asked_ns = program.now_ns
    ticket = Ticket(thing.removesuffix(PART), asked_ns + ttl_s * NS_PER_S, is_lasting=ttl_s > 2 * TTL_S)
    ticket.has_ended = lambda: not ticket.text and program.stopped_ns < asked_ns
    program.oracle.tickets.append(ticket)
    ticket.text = await held.hand_over(ttl_s)
    ticket.answered_ns = program.now_ns
    program.note(f"hands over {ticket}")
