"""The jobs that simulated programs run, written as an application would write them.

Jobs choose some resource names from a small shared set, so that the jobs collide with each other. To select a job with
`--faults`, use the name of its function.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from typing import Any

from garbagetruck.base.units import NS_PER_S
from garbagetruck.chaos.simulator.programs.program import TTL_S, JobFailed, Program
from garbagetruck.chaos.simulator.programs.stores import ROW
from garbagetruck.chaos.simulator.programs.temporary import keep_found, receive, retry_later, temp, use
from garbagetruck.client import GarbageTruckError, Lease, LeaseRequest, Refused

TRIAL_S = 2.0
RERUN_AFTER_S = (0.5, 4.0)
STEPS_MAX = 8
TTLS_S = (0.3, 0.5, 1.0, 2.0, 5.0)
WAIT_S = (0.5, 2.5)
LONG_GRACE_S = 3_600
"""A grace that is longer than a run, so that only `cleanup now` can end it."""


async def scratch(program: Program) -> None:
    """Lease a new temporary file, write it, and work on it."""
    file = program.new_name("scratch")
    async with program.block(file, [file]) as lease:
        program.write(file, lease)
        await program.simulate_work(lease)


async def rerun(program: Program) -> None:
    """Lease and write a temporary file, and then lease the same name again at about the time of its cleanup."""
    file = program.new_name("reruns")
    async with program.block(file, [file]) as lease:
        program.write(file, lease)
    await asyncio.sleep(program.chance.uniform(*RERUN_AFTER_S))
    async with program.block(file, [file]) as lease:
        program.write(file, lease)
        await program.simulate_work(lease)


async def reuse(program: Program) -> None:
    """Lease a temporary file's name a second time, and take nested leases on it inside the outer `with` block.

    The nested leases are taken again if that part of the job fails, or if the outer lease was lost or replaced.
    """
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
    """Lease and write a temporary file with a shared name, which other jobs may be using at the same time."""
    file = program.pick_shared_name("previews")
    async with program.block(file, [file]) as lease:
        program.write(file, lease)
        await program.simulate_work(lease)


async def upload(program: Program) -> None:
    """Write and keep a file with a shared name, like a job from an at-least-once queue.

    The same upload may have succeeded before, or may be running in another program.
    """
    file = program.pick_shared_name("uploads")
    async with program.block(file, [file], keep=True) as lease:
        program.write(file, lease)
        await program.simulate_work(lease)


async def duplicate(program: Program) -> None:
    """Write and keep a document: a new row, plus a blob that is shared by all documents with the same content."""
    row = program.new_name("rows")
    blob = program.pick_shared_name("blobs")
    async with program.block(row, [row, blob], keep=True) as lease:
        program.write(row, lease)
        program.write(blob, lease)
        await program.simulate_work(lease)


async def photo(program: Program) -> None:
    """Write and keep a new photo in a shared album's folder."""
    file = program.new_name(program.pick_shared_name("albums"))
    async with program.block(file, [file], keep=True) as lease:
        program.write(file, lease)
        await program.simulate_work(lease)


async def view(program: Program) -> None:
    """Lease an existing photo of a shared album, as a reader would."""
    album = program.pick_shared_name("albums")
    if files := [each for each in program.store.objects if each.startswith(f"{album}/")]:
        file = program.chance.choice(files)
        async with program.block(file, [file], existing=True) as lease:
            await program.simulate_work(lease)


async def folder(program: Program) -> None:
    """Lease an album's folder as if it were temporary, although it may contain kept photos."""
    album = program.pick_shared_name("albums")
    async with program.block(album, [album]) as lease:
        program.write(program.new_name(album), lease)
        await program.simulate_work(lease)


async def erase(program: Program) -> None:
    """Make a kept upload, album or blob temporary again.

    For an album or blob, the job passes `unkeep="all"`, which also undoes any keep of the same thing under another
    resource name.
    """
    kind, unkeep = program.chance.choice((("uploads", True), ("albums", "all"), ("blobs", "all")))
    thing = program.pick_shared_name(kind)
    async with program.block(thing, [thing], unkeep=unkeep) as lease:
        await program.simulate_work(lease)


async def retract(program: Program) -> None:
    """Store a document as the `duplicate` job does, and then make it temporary again.

    Other documents with the same content may still need the blob that they share with it.
    """
    row = program.new_name("rows")
    blob = program.pick_shared_name("blobs")
    async with program.block(row, [row, blob], keep=True) as lease:
        program.write(row, lease)
        program.write(blob, lease)
    await asyncio.sleep(program.chance.uniform(*RERUN_AFTER_S))
    async with program.block(row, [row, blob], unkeep=True) as lease:
        await program.simulate_work(lease)


async def record(program: Program) -> None:
    """Write a file and a row, commit them in the application's database, and then read the file.

    The commit protects them from their cleanup, as with `keep_if`. The job may run twice. In that case, its first run
    stops before the commit.
    """
    make_name = program.chance.choice((program.new_name, program.pick_shared_name))
    file = make_name("records")
    row = file + ROW
    for commits in program.chance.choice(([True], [False, True])):
        async with program.block(file, [row, file]) as lease:
            program.write(row, lease)
            program.write(file, lease)
            if commits:
                token = program.store.objects[row]
                await program.simulate_work(lease)
                program.commit_to_database(row, token, [row, file])
        await asyncio.sleep(program.chance.uniform(*RERUN_AFTER_S))
    async with program.block(file, [file], existing=True):
        pass


async def adopt(program: Program) -> None:
    """Import two files with a short TTL: an untracked file, and an upload that may already be kept."""
    found = program.new_name("found")
    program.store.write(found, 0)
    files = [found, program.pick_shared_name("uploads")]
    requests = [LeaseRequest(resource=each, cleanup=program.build_cleanups([each]), ttl=TRIAL_S) for each in files]
    lease, _ = await program.truck.acquire_many(requests)
    if not isinstance(lease, GarbageTruckError):
        program.oracle.written[found] = lease.fencing_token


async def cache(program: Program) -> None:
    """Lease a file without a `with` block, and release the lease afterwards unless it was lost."""
    file = program.new_name("cache")
    session = program.session
    lease = await session.acquire(file, cleanup=program.build_cleanups([file]))
    try:
        program.write(file, lease)
        await program.simulate_work(lease)
    finally:
        if not lease.lost.is_set():
            await session.release(lease)


async def timer(program: Program) -> None:
    """Write a file under a timer lease. Sometimes send the same acquire again later, as a retrying library would."""
    file = program.new_name("timers")
    acquire = partial(_acquire_and_write, program, [file], ttl=program.chance.choice(TTLS_S), request_id=file)
    await acquire()
    if program.chance.happens(1 / 3):
        await asyncio.sleep(program.chance.uniform(*WAIT_S))
        await acquire()


async def renew(program: Program) -> None:
    """Lease a file without a session, renew the lease a few times, and then release it or let it expire."""
    ttl_s = program.chance.choice(TTLS_S)
    make_name = program.chance.choice((program.new_name, program.pick_shared_name))
    file = make_name("pages")
    lease = await _acquire_and_write(program, [file], ttl=ttl_s, renewed=True)
    for _ in range(program.chance.randrange(6)):
        await asyncio.sleep(ttl_s * program.chance.uniform(0.2, 0.5))
        await program.truck.renew(lease)
    if program.chance.happens(1 / 2):
        await program.truck.release(lease)


async def lists(program: Program) -> None:
    """Lease several files that must be deleted in order, and later have the operator run `cleanup now`.

    Until then, either a long grace delays the cleanup, or the store postpones one of its steps.
    """
    chance = program.chance
    folder = program.new_name("lists")
    files = [f"{folder}-{step}" for step in range(chance.randint(2, 4))]
    has_grace = program.application.by_workers or chance.happens(1 / 2)
    wait_s = chance.uniform(*WAIT_S)
    program.application.leases.order.register(files)
    lease = await _acquire_and_write(program, files, ttl=TTL_S, grace=LONG_GRACE_S if has_grace else None)
    if has_grace:
        program.forbid_cleanup_for(files[0], "its grace lasted", wait_s, delays_erasure=False)
    else:
        late = chance.choice(files)
        program.forbid_cleanup_for(late, "its store was postponing the deletion", wait_s)
        program.store.not_yet.add(late)
        program.application.world.after(int(wait_s * NS_PER_S), partial(program.store.not_yet.remove, late))
    if chance.happens(2 / 3):  # Otherwise the lease stays, and `cleanup now` must not delete the files.
        await program.truck.release(lease)
    await asyncio.sleep(wait_s + 0.01)
    async with program.create_operator_client() as truck:
        await truck.cleanups.now(files[0], reason="erase it")


async def hold(program: Program) -> None:
    """Put a hold on a shared file for a while, which must prevent its cleanup even if it has no lease."""
    file = program.pick_shared_name("previews")
    wait_s = program.chance.uniform(*WAIT_S)
    asked_ns = program.now_ns
    resources = program.truck.resources
    hold_id = await resources.hold(file, reason="to be looked at", duration=2 * TTL_S)
    if program.now_ns - asked_ns < TTL_S * NS_PER_S and program.oracle.restored_ns < asked_ns:
        program.forbid_cleanup_for(file, f"{hold_id} held it", wait_s)
    await asyncio.sleep(wait_s + 0.01)
    await resources.unhold(file, hold_id)


async def forget(program: Program) -> None:
    """Lease and write a file, and then have the operator forget its resource, whether or not the lease has expired."""
    file = program.new_name("left")
    await _acquire_and_write(program, [file], ttl=program.chance.choice(TTLS_S))
    await asyncio.sleep(program.chance.uniform(*WAIT_S))
    asked_ns = program.now_ns
    token = program.oracle.written.pop(file)
    try:
        async with program.create_operator_client() as truck:
            await truck.resources.forget(file, reason="it is wanted", force=program.chance.happens(1 / 2))
    except Refused:
        program.oracle.written[file] = token
        raise
    if program.oracle.restored_ns < asked_ns:
        program.application.leases.forbid_cleanup(file, "it was forgotten", delays_erasure=False)


async def _acquire_and_write(program: Program, files: list[str], **terms: Any) -> Lease:
    """Take a lease without a session, and write the files."""
    asked_ns = program.now_ns
    lease = await program.truck.acquire(files[0], holder=program.name, cleanup=program.build_cleanups(files), **terms)
    if "request_id" not in terms:  # A retry gets the first answer.
        program.application.erasures.check_grant("a lease", files, asked_ns)
    if not program.application.leases.is_protected(lease.id):
        raise JobFailed("the job's lease may already have ended")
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
"""The first path components of the resource names that these jobs use."""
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
        receive,
        retry_later,
        keep_found,
    )
}
DEFAULT_JOBS = [*JOBS, *("temp", "use") * 2, "temp", "receive"]
"""The jobs to choose from if a run names none. Some jobs are listed several times to make them more likely."""
