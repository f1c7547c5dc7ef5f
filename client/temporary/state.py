"""What one block holds, and what its rules may ask about it.

The state lives apart from `Temporary`, so that the rules can share it although it is no part of the public API.
"""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import override

from garbagetruck.base.in_use import Lock
from garbagetruck.client.connection.process import is_forked
from garbagetruck.client.errors import GarbageTruckError, invalid
from garbagetruck.client.records.leases import Duration
from garbagetruck.client.session import Session
from garbagetruck.client.session.holdings import Block
from garbagetruck.client.temporary import places
from garbagetruck.client.temporary.calls import Calls, Stage
from garbagetruck.client.temporary.fallback_things import FallbackThing
from garbagetruck.client.temporary.leasing import Leasing
from garbagetruck.client.temporary.running import Runner
from garbagetruck.client.temporary.scratch_folders import ScratchFolder
from garbagetruck.v1.temporary_pb2 import Place

FORKED_IN_BLOCK = (
    "this process was forked within a block of temp_dir, temp_file or use, and cannot reach the cluster. "
    'Start it with multiprocessing.get_context("spawn"). Do so for a pool, too, which may fork at its first job or '
    "while another thread is in a block. A forked child may only write into the folder of its parent's open block"
)


@dataclass(frozen=True, slots=True)
class Terms:
    """The options that the program has passed for a block's lease."""

    grace: Duration | None
    ttl: Duration
    labels: Mapping[str, str]


@dataclass(slots=True)
class Held:
    """A path or URL that a `with` block protects, with its lease and its file lock.

    A permanent file has neither, but may have a `reading`.
    """

    place: Place
    is_part: bool = False
    """True if the location lies inside a leased folder or prefix, instead of having its own resource."""
    is_kept_part: bool = False
    """True if the location lies inside a folder or prefix, and is already permanent."""
    lease_block: Block | None = None
    """The session's context manager that holds the lease."""
    reading: Block | None = None
    """The same for the lease that makes an erasure of a permanent file wait. The program never sees that lease."""
    lock: Lock | None = None
    fallback_thing: FallbackThing | None = None
    """The fallback thing that is at this location or contains it."""


class BlockState:
    """The state of one block. `str()` returns the path or URL of its thing."""

    leasing: Leasing
    """The client's requests. This and `runner` are set when the block is entered."""
    runner: Runner
    session: Session
    """The session of the block's leases. It is set with the first of them."""
    is_maker = False
    """True if the block creates its thing, as `temp_dir` and `temp_file` do."""
    is_kept_as = False
    """True if `keep_as` has renamed the thing to a path in a root, or if the thing is the copy that `keep_as` makes."""
    is_keep_interrupted = False
    """True if a `keep` was cancelled before its request. Like one that is cancelled later, it is still completed."""
    is_for_rows = False
    """True if the block creates its file in a place whose files rows hold, so that a row may make it permanent."""
    is_open = False
    ticket = ""
    """The ticket with which the block is entered, or ""."""
    ticket_end: asyncio.Task[None] | None = None
    """The task that ends the ticket after `end_ticket`, unless the block's release does that first."""

    def __init__(self, terms: Terms) -> None:
        self.terms = terms
        self.held: list[Held] = []
        """The locations that this block protects.

        The block's own thing is last. Before it come any temporary folders that its path leads through.
        """
        self.fallback_things: list[FallbackThing] = []
        """The fallback things that this block uses. They are not deleted while it does."""
        self.calls = Calls()

    # -- The thing -----------------------------------------------------------------------------------------------------

    @override
    def __str__(self) -> str:
        return places.format_path_or_url(self.place)

    @property
    def place(self) -> Place:
        """The location of the thing. Before the block is entered, this raises `RuntimeError`."""
        if not self.held:
            raise RuntimeError(
                "a Temporary has no path before its block begins; write `with garbagetruck.temp_dir() as work:`"
            )
        return self.held[-1].place

    @property
    def path(self) -> Path:
        """The absolute path of the thing. In a bucket, this raises `TypeError`."""
        place = self.place
        if places.is_in_bucket(place):
            raise TypeError(f"{self} is in a bucket, and has no path; use its `bucket` and `key`")
        return places.to_local_path(place)

    @property
    def is_kept(self) -> bool:
        return self.held[-1].is_kept_part or bool(self.calls.find(Stage.DONE, "keep"))

    async def rebase_on_outermost_root(self, place: Place) -> Place:
        return await places.rebase_on_outermost_root(
            place, lambda each: self.runner.run(self.leasing.find_owner(each, ""))
        )

    # -- Its leases ----------------------------------------------------------------------------------------------------

    @property
    def lease_block(self) -> Block | None:
        """The context manager of the thing's own lease, or None if the thing has no lease."""
        return self.held[-1].lease_block

    @property
    def scratch_folder(self) -> ScratchFolder | None:
        """The scratch folder whose lease protects the thing, if the block has no lease of its own."""
        thing = self.held[-1].fallback_thing if self.held and not self.lease_block else None
        return thing.scratch_folder if thing else None

    @property
    def lease_holder(self) -> BlockState | ScratchFolder:
        """What has the `lease_block` and the `session` that protect the thing: its scratch folder, or this block."""
        return self.scratch_folder or self

    def list_lease_blocks(self) -> list[Block]:
        """Return the context managers of all leases that the block holds, oldest first."""
        return [each.lease_block for each in self.held if each.lease_block]

    @property
    def labels(self) -> Mapping[str, str]:
        return self.terms.labels or self.leasing.caller.world.labels

    async def confirm_lease(self, timeout: float | None) -> bool:
        """If the lease is past its deadline, send a heartbeat to confirm it. Return False if it is still unconfirmed.

        Raises `LeaseLost` if the lease is lost.
        """
        holder = self.lease_holder
        lease = holder.lease_block and holder.lease_block.lease
        if lease and lease.in_doubt:
            with suppress(GarbageTruckError):
                await holder.session.beat_now(self.leasing.caller.resolve_timeout_s(timeout))
        if lease and lease.lost.is_set():
            raise lease.loss()
        return not (lease and lease.in_doubt)

    # -- What the public methods require -------------------------------------------------------------------------------

    def require_open(self, method: str) -> None:
        if not self.is_open:
            raise RuntimeError(f"{method}() works only within the `with` block, while the file or folder is protected")
        if is_forked():
            raise RuntimeError(FORKED_IN_BLOCK)

    def require_open_and_not_renamed(self, method: str) -> None:
        self.require_open(method)
        if renamed_to := self.calls.renamed_to:  # the old path may now have another, incomplete file
            remedy = f"make a new temp_file or temp_dir, or write `with garbagetruck.use({str(renamed_to)!r})`"
            raise invalid(method, f"keep_as has renamed {self}, so it is no longer temporary; {remedy}")

    def require_lease(self, method: str) -> None:
        """Raise `RuntimeError` if the block is not open, and `LeaseLost` if a lease that it relies on is lost."""
        self.require_open(method)
        if self.lease_block is not None and self.lease_block.lease.lost.is_set():
            raise self.lease_block.lease.loss()
        for each in self.fallback_things:
            each.require_lease(self.leasing.caller.connection)

    def describe_missing_await(self) -> str:
        """Return an error message if `hand_over` or `keep_as` was called without `await`, and else ""."""
        method = self.calls.find(Stage.CALLED, "hand_over", "keep_as")
        if not method:
            return ""
        return f"{method}() was not awaited, so nothing protects {self}; write `await` before it"
