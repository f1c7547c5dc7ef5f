"""What programs do, written as an application would write it. Jobs share a few names at a time, so that they meet."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from garbagetruck.base.units import NS_PER_S
from garbagetruck.chaos.simulator.programs.program import TTL_S, JobFailed, Program
from garbagetruck.chaos.simulator.programs.stores import ROW
from garbagetruck.chaos.simulator.programs.temporary import end_ticket, keep_found, take_over, temp, use
from garbagetruck.client import GarbageTruckError, Lease, LeaseRequest, Refused

TRIAL_S = 2.0
RERUN_AFTER_S = (0.5, 4.0)
STEPS_MAX = 8
TTLS_S = (0.3, 0.5, 1.0, 2.0, 5.0)
WAIT_S = (0.5, 2.5)
LONG_GRACE_S = 3_600
"""Longer than a run, so only `cleanup now` ends it."""


async def scratch(program: Program) -> None:
    """Work on a temporary file."""
    file = program.new_name("scratch")
    async with program.block(file, [file]) as lease:
        program.write(file, lease)
        await program.work(lease)


async def rerun(program: Program) -> None:
    """Use the name of a temporary file again, at about the time of its cleanup."""
    file = program.new_name("reruns")
    async with program.block(file, [file]) as lease:
        program.write(file, lease)
    await asyncio.sleep(program.chance.uniform(*RERUN_AFTER_S))
    async with program.block(file, [file]) as lease:
        program.write(file, lease)
        await program.work(lease)


async def reuse(program: Program) -> None:
    """Use the name of a temporary file again, for a job whose steps lease it, too. An interruption adds steps."""
    file = program.new_name("reused")
    async with program.block(file, [file]) as lease:
        program.write(file, lease)
    await asyncio.sleep(program.chance.uniform(*RERUN_AFTER_S))
    async with program.block(file, [file]) as lease:
        program.write(file, lease)
        token = lease.fencing_token
        for _ in range(STEPS_MAX):
            await asyncio.sleep(TTL_S / 2)
            with suppress(GarbageTruckError):
                async with program.block(file, [file]):
                    if lease.fencing_token == token and not lease.lost.is_set():
                        return


async def preview(program: Program) -> None:
    """Use a temporary file that other jobs may use, too."""
    file = program.shared_name("previews")
    async with program.block(file, [file]) as lease:
        program.write(file, lease)
        await program.work(lease)


async def upload(program: Program) -> None:
    """A job from a queue that delivers at least once: it may have succeeded before, or run elsewhere right now."""
    file = program.shared_name("uploads")
    async with program.block(file, [file], keep=True) as lease:
        program.write(file, lease)
        await program.work(lease)


async def duplicate(program: Program) -> None:
    """Store a document as a row of its own, and a blob that documents with the same content share."""
    row = program.new_name("rows")
    blob = program.shared_name("blobs")
    async with program.block(row, [row, blob], keep=True) as lease:
        program.write(row, lease)
        program.write(blob, lease)
        await program.work(lease)


async def photo(program: Program) -> None:
    """Add a photo to an album."""
    file = program.new_name(program.shared_name("albums"))
    async with program.block(file, [file], keep=True) as lease:
        program.write(file, lease)
        await program.work(lease)


async def view(program: Program) -> None:
    """Look at one of an album's photos."""
    album = program.shared_name("albums")
    if files := [each for each in program.store.objects if each.startswith(f"{album}/")]:
        file = program.chance.choice(files)
        async with program.block(file, [file], existing=True) as lease:
            await program.work(lease)


async def folder(program: Program) -> None:
    """Take an album's folder for a temporary one, although it may have photos."""
    album = program.shared_name("albums")
    async with program.block(album, [album]) as lease:
        program.write(program.new_name(album), lease)
        await program.work(lease)


async def erase(program: Program) -> None:
    """Erase an upload, or an album or a blob with all that other names have kept of it."""
    kind, unkeep = program.chance.choice((("uploads", True), ("albums", "all"), ("blobs", "all")))
    thing = program.shared_name(kind)
    async with program.block(thing, [thing], unkeep=unkeep) as lease:
        await program.work(lease)


async def retract(program: Program) -> None:
    """Store a document as `duplicate` does, and erase it again. Other documents may still need its blob."""
    row = program.new_name("rows")
    blob = program.shared_name("blobs")
    async with program.block(row, [row, blob], keep=True) as lease:
        program.write(row, lease)
        program.write(blob, lease)
    await asyncio.sleep(program.chance.uniform(*RERUN_AFTER_S))
    async with program.block(row, [row, blob], unkeep=True) as lease:
        await program.work(lease)


async def record(program: Program) -> None:
    """Confirm a file by a commit, as with `keep_if`, and read it. A first delivery may fail before its commit."""
    file = program.chance.choice((program.new_name, program.shared_name))("records")
    row = file + ROW
    for commits in program.chance.choice(([True], [False, True])):
        async with program.block(file, [row, file]) as lease:
            program.write(row, lease)
            program.write(file, lease)
            if commits:
                token = program.store.objects[row]
                await program.work(lease)
                program.commit(row, token, [row, file])
        await asyncio.sleep(program.chance.uniform(*RERUN_AFTER_S))
    async with program.block(file, [file], existing=True):
        pass


async def adopt(program: Program) -> None:
    """Import what is there for a trial period: a file that nobody tracks, and an upload that may be confirmed."""
    found = program.new_name("found")
    program.store.write(found, 0)
    files = [found, program.shared_name("uploads")]
    requests = [LeaseRequest(resource=each, cleanup=program.cleanups([each]), ttl=TRIAL_S) for each in files]
    lease, _ = await program.truck.acquire_many(requests)
    if not isinstance(lease, GarbageTruckError):
        program.oracle.written[found] = lease.fencing_token


async def cache(program: Program) -> None:
    """Hold a file without a block. Release it, or just drop it once it is lost."""
    file = program.new_name("cache")
    session = program.session
    lease = await session.acquire(file, cleanup=program.cleanups([file]))
    try:
        program.write(file, lease)
        await program.work(lease)
    finally:
        if not lease.lost.is_set():
            await session.release(lease)


async def timer(program: Program) -> None:
    """Leave a file to a timer. The request may be sent twice, as a library would."""
    file = program.new_name("timers")
    acquire = partial(_acquire, program, [file], ttl=program.chance.choice(TTLS_S), request_id=file)
    await acquire()
    if program.chance.happens(1 / 3):
        await asyncio.sleep(program.chance.uniform(*WAIT_S))
        await acquire()


async def renew(program: Program) -> None:
    """Hold a file without a session: renew its lease a few times, and release it or let it expire."""
    ttl_s = program.chance.choice(TTLS_S)
    file = program.chance.choice((program.new_name, program.shared_name))("pages")
    lease = await _acquire(program, [file], ttl=ttl_s, renewed=True)
    for _ in range(program.chance.randrange(6)):
        await asyncio.sleep(ttl_s * program.chance.uniform(0.2, 0.5))
        await program.truck.renew(lease)
    if program.chance.happens(1 / 2):
        await program.truck.release(lease)


async def lists(program: Program) -> None:
    """Give up files whose cleanups run in order. They have a long grace, or the store puts one of them off."""
    chance = program.chance
    folder = program.new_name("lists")
    files = [f"{folder}-{step}" for step in range(chance.randint(2, 4))]
    has_grace = program.application.by_workers or chance.happens(1 / 2)
    wait_s = chance.uniform(*WAIT_S)
    program.application.leases.order.register(files)
    lease = await _acquire(program, files, ttl=TTL_S, grace=LONG_GRACE_S if has_grace else None)
    if has_grace:
        program.spare(files[0], "its grace lasted", wait_s)
    else:
        program.spare(late := chance.choice(files), "its store said not yet", wait_s)
        program.store.not_yet.add(late)
        program.application.world.after(int(wait_s * NS_PER_S), partial(program.store.not_yet.remove, late))
    if chance.happens(2 / 3):  # otherwise it is still in use, and `cleanup now` must not clean it
        await program.truck.release(lease)
    await asyncio.sleep(wait_s + 0.01)
    async with program.as_operator() as truck:
        await truck.cleanups.now(files[0], reason="erase it")


async def hold(program: Program) -> None:
    """Keep a shared file from being cleaned for a while, whatever its leases say."""
    file = program.shared_name("previews")
    wait_s = program.chance.uniform(*WAIT_S)
    asked_ns = program.now_ns
    resources = program.truck.resources
    hold_id = await resources.hold(file, reason="to be looked at", duration=2 * TTL_S)
    if program.now_ns - asked_ns < TTL_S * NS_PER_S and program.oracle.restored_ns < asked_ns:
        program.spare(file, f"{hold_id} held it", wait_s)
    await asyncio.sleep(wait_s + 0.01)
    await resources.unhold(file, hold_id)


async def forget(program: Program) -> None:
    """Have an operator forget a file, whether it is still leased or not."""
    file = program.new_name("left")
    await _acquire(program, [file], ttl=program.chance.choice(TTLS_S))
    await asyncio.sleep(program.chance.uniform(*WAIT_S))
    asked_ns = program.now_ns
    token = program.oracle.written.pop(file)
    try:
        async with program.as_operator() as truck:
            await truck.resources.forget(file, reason="it is wanted", force=program.chance.happens(1 / 2))
    except Refused:
        program.oracle.written[file] = token
        raise
    if program.oracle.restored_ns < asked_ns:
        program.application.leases.spare(file, "it was forgotten")


async def _acquire(program: Program, files: list[str], **terms: Any) -> Lease:
    """Take a lease without a session, and write the files."""
    lease = await program.truck.acquire(files[0], holder=program.name, cleanup=program.cleanups(files), **terms)
    if not program.application.leases.protected(lease.id):
        raise JobFailed("its lease is over already")
    for file in files:
        program.write(file, lease)
    return lease


FOLDERS = (
    "scratch",
    "reruns",
    "reused",
    "previews",
    "uploads",
    "rows",
    "blobs",
    "albums",
    "records",
    "found",
    "cache",
    "timers",
    "pages",
    "lists",
    "left",
)
"""How the names begin that these jobs choose."""
JOBS: Mapping[str, Callable[[Program], Awaitable[None]]] = {
    each.__name__: each
    for each in (
        scratch,
        rerun,
        reuse,
        preview,
        upload,
        duplicate,
        photo,
        view,
        folder,
        erase,
        retract,
        record,
        adopt,
        cache,
        timer,
        renew,
        lists,
        hold,
        forget,
        temp,
        use,
        take_over,
        end_ticket,
        keep_found,
    )
}
USUAL = [*JOBS, *("temp", "use") * 2, "temp", "take_over"]
"""What a run draws from if it names no jobs."""
