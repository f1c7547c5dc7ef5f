"""Ends a block, in this order.

1. A block that has completed a file for a row syncs it, because that row makes the file permanent without a `keep`.
2. The block stops using its fallback things, and releases its file locks.
3. On the client's thread, it takes the *final steps*, which finish what the program has left open, such as a `keep`.
4. It releases its leases, even if an earlier step has raised.
5. It ends the fallback things of which it was the last user.

If the caller cannot wait, as in a finalizer, steps 3 and 4 go on in the background.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial

from garbagetruck.client.connection.process import is_forked, may_block_this_thread
from garbagetruck.client.errors import GarbageTruckError, LeaseLost
from garbagetruck.client.temporary import (
    end_ticket,
    fallback,
    fallback_things,
    keep,
    leases_and_locks,
    open_files,
    places,
    scratch,
)
from garbagetruck.client.temporary.calls import Stage
from garbagetruck.client.temporary.state import BlockState

END_UNDELIVERED_TICKET_S = 1.0
"""After a failed `hand_over`, how long the block's exit waits for the cluster to end the undelivered ticket.

If the ticket has not ended by then, later heartbeats keep trying.
"""


async def end_block(block: BlockState, error: BaseException | None) -> None:
    """End the block. `error` is the exception that its body has raised, or None."""
    try:
        if block.is_for_rows and error is None and block.is_open and may_block_this_thread():
            await open_files.flush_and_sync(block)
    finally:
        await _give_up_things(block, error)


async def _give_up_things(block: BlockState, error: BaseException | None) -> None:
    if not block.fallback_things:
        await _end_leases(block, error)
        return
    used = block.fallback_things
    if isinstance(error, SystemExit) and (folder := block.scratch_folder):
        folder.note_exit()
    unused = fallback.leave_things(block)
    connection = block.leasing.caller.connection
    try:
        await _end_leases(block, error)
        if error is None and not (block.calls.renamed_to or is_forked()):
            if connection.is_open and may_block_this_thread():
                await scratch.confirm_folder(block)
            for each in used:
                each.require_lease(connection)
    finally:
        await fallback_things.delete_or_release_all(unused, on_thread=block.runner.may_suspend())


async def _end_leases(block: BlockState, error: BaseException | None) -> None:
    """Unlock the block's files, finish its pending calls, and release its leases."""
    was_open = block.is_open
    block.is_open = False
    leases_and_locks.unlock(block.held, error)
    connection = block.leasing.caller.connection
    if not (was_open and connection.is_open):
        block.leasing.blocks.discard(block)
        if was_open:
            # The client is closed, so this only reports the loss.
            await leases_and_locks.release_in_reverse(block.list_lease_blocks(), error)
        return
    if not (block.calls or any(each.lease_block or each.reading for each in block.held)):
        block.leasing.blocks.discard(block)
        return
    thing = block.held[-1]
    # The disk is never accessed on the client's thread, where a hanging disk would stop the heartbeats.
    may_check_disk = not thing.is_part and may_block_this_thread()
    if may_check_disk and thing.lease_block and places.is_local_path_absent(thing.place):
        thing.lease_block.record_file_moved_or_removed(kept_as=block.is_kept_as)
    # The final steps are chosen now, because a call such as `keep` in another task can progress during the exit.
    final_steps = _plan_final_steps(block, error) if block.calls else None
    leave = partial(_run_final_steps_and_release, block, final_steps)
    if not block.runner.is_async:
        connection.run_exit_blocking(leave, error)
    elif not await connection.try_exit_in_background(leave, error):
        await connection.run(leave(error))


def _plan_final_steps(block: BlockState, error: BaseException | None) -> Callable[[], Awaitable[None]]:
    """Return a coroutine function for the steps that must run before the block's leases are released.

    The returned function:

    - completes a pending `keep`,
    - raises if the program forgot to await a method,
    - completes a pending `end_ticket`, and
    - tries to end any ticket that a failed `hand_over` has created.
    """
    find = block.calls.find
    problem = block.describe_missing_await()
    if not problem and find(Stage.RUNNING, "keep_as"):
        problem = f"keep_as() has not finished, so nothing protects {block}; await it in the block"
    should_end_ticket = error is None and find(Stage.OPEN, "end_ticket")
    keeps = block.is_keep_interrupted or find(Stage.OPEN, "keep")
    ends_ticket = should_end_ticket and not block.calls.find_call_blocking_ticket_end()

    async def run_final_steps() -> None:
        if keeps:
            await keep.complete(block)
        if problem and error is None:
            raise RuntimeError(problem)
        if ends_ticket:
            with suppress(LeaseLost):  # releasing the lease reports the loss afterwards
                await end_ticket.end_now_or_later(block)
        if block.lease_block and find(Stage.FAILED | Stage.REPEATED, "hand_over"):
            # An extra heartbeat ends the ticket of a failed `hand_over` now, because the program may exit before
            # the next regular heartbeat.
            with suppress(GarbageTruckError):
                await block.leasing.caller.connection.postponed.send(
                    partial(block.session.beat_now, END_UNDELIVERED_TICKET_S)
                )

    return run_final_steps


async def _run_final_steps_and_release(
    block: BlockState, final_steps: Callable[[], Awaitable[None]] | None, error: BaseException | None
) -> None:
    """Run the block's final steps, and then release all its leases.

    A lost lease is not an error if `keep_as` has already renamed the file or folder.
    """
    try:
        if final_steps:
            await final_steps()
        await end_ticket.prepare_release(block)
    finally:
        try:
            await leases_and_locks.release_in_reverse(block.list_lease_blocks(), error)
        except LeaseLost:
            if not block.calls.renamed_to:
                raise
        finally:
            end_ticket.follow_release(block)
            block.leasing.blocks.discard(block)
            for each in block.held:
                if each.reading:
                    await each.reading.end_optional()
