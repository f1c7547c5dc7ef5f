"""Checks what an application sees: its blocks, its keeps, and which of its objects exist.

A *thing* is an object in the application's store, identified by its key. A *confirmation* is a keep of things, and an
*erasure* is an unkeep. The rules are:

1. A thing exists while a block on it runs (`Program` defines the exceptions). No block begins on a deleted thing.
2. A kept thing exists, and can be read, until it is unkept. The unkeep must either use the same resource name as the
   keep, or be one that ends the keeps under all names.
3. Every other thing that was written is gone at the end of the run, unless `status` reports it.
4. A thing that is reported as cleaned is gone. A thing that its own cleanup deleted is not reported as already gone.
5. A thing with a ticket exists and can be taken over. That lasts until the ticket expires, a block that uses the
   ticket completes, or a restore loses the ticket.

A final erasure (see `erasure_oracle`) *marks* a thing. Rules 2 and 5 rest while the mark stands, and so does rule 1 for
a block that relies on a keep instead of a lease.

A keep or unkeep that got no response may take effect at any later time, or never. A restore may undo the keeps and
unkeeps that its backup lacks, and may leave behind things whose leases the backup lacks. A commit in the application's
database survives every restore.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Container, Sequence
from dataclasses import dataclass, field, replace

TEMPORARY = "tmp/"
"""The key prefix under which `temp_file` and `temp_dir` create their objects."""


@dataclass(slots=True, eq=False)
class Block:
    """A running `with` block, and the objects that it uses.

    `is_excused` returns True while a fault makes it acceptable to delete these objects although the block is still
    running.
    """

    program: str
    things: Sequence[str]
    is_excused: Callable[[], bool]
    session_id: str = ""
    """The id of the session that holds the block's lease. It is set only for blocks on temporary objects."""
    began_ns: int = 0
    has_kept: bool = False
    """True if the block has asked for a keep, which ends its lease, and no erasure has refused that."""
    is_void: bool = False
    """True if one of the block's objects had already been deleted when the cluster was restored from a backup.

    The restored cluster may not know about that deletion.
    """


@dataclass(slots=True, eq=False)
class Intent:
    """A program's request to keep or unkeep some objects, including all keys below them, under one resource name."""

    name: str
    things: Sequence[str]
    sent_ns: int
    answered_ns: float = math.inf
    ends_all: bool = False
    """True if this is an unkeep that may also end the keeps that were made under other resource names."""
    renews: bool = False
    """True if this keep request was made without a lease.

    Such a request renews an earlier keep, and takes over the resource name of that earlier keep.
    """
    may_be_undone: bool = False
    outlasts_restore: Callable[[], bool] = lambda: False

    @property
    def may_be_undone_by_restore(self) -> bool:
        """True if a restore may have undone this request."""
        return self.may_be_undone and not self.outlasts_restore()


@dataclass(slots=True, eq=False)
class Ticket:
    """A ticket that a program has requested with `hand_over`.

    If `is_lasting` is set, it does not expire during the run.
    """

    thing: str
    expires_ns: float
    is_lasting: bool = False
    text: str = field(default="", repr=False)
    answered_ns: float = math.inf
    may_have_ended: bool = False
    is_lost: bool = False
    """True if the cluster was restored from a backup that may lack this ticket."""
    deliveries: int = 0
    has_ended: Callable[[], bool] = field(default=lambda: False, repr=False)


@dataclass(slots=True)
class ApplicationOracle:
    """Checks that the application's objects exist when they must, and are deleted when they should be.

    `existing` is a live view of the keys in the store. The simulated programs add their blocks and their keep and
    unkeep requests (`Intent`) to this object's lists themselves. They also remove the requests that were refused.
    """

    existing: Container[str]
    fail: Callable[[str], None]
    now_ns: Callable[[], int] = lambda: 0
    ends_waits: bool = False
    """True if the simulated operator ends the waiting period that a restore imposes on cleanups.

    If False, and the cluster was restored, the final check expects only those temporary objects to be deleted that were
    written after the restore.
    """
    blocks: list[Block] = field(default_factory=list)
    confirmations: list[Intent] = field(default_factory=list)
    erasures: list[Intent] = field(default_factory=list)
    tickets: list[Ticket] = field(default_factory=list)
    committed: set[str] = field(default_factory=set)
    """The keys of the objects that a commit in the application's own database has confirmed."""
    written: dict[str, int] = field(default_factory=dict)
    """The keys of all written objects, each with the fencing token of the last lease under which it was written."""
    names: defaultdict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    """The resource names under which programs have requested each object, by the object's key."""
    lost_tokens: range = range(0)
    """The fencing tokens of the leases that were lost in a restore, because the backup lacks them."""
    _unknown: Container[str] = ()
    """The objects that a restored cluster has no record of, because they were written after the backup.

    These objects were written with `session.lease`. The client's `use` call treats such an object as permanent until
    the program that wrote it reconnects.
    """
    restored_ns: int = -1
    reported_deleted: set[tuple[str, int]] = field(default_factory=set)
    """The objects and generations that the history lists as deleted. An erasure runs such a cleanup once more."""
    _removed_by: dict[str, int] = field(default_factory=dict)
    _marked_until_ns: dict[str, float] = field(default_factory=dict)
    """When the latest mark of each object or folder ended."""

    def check_removal(self, thing: str, token: int = 0) -> None:
        """Check that an object which a cleanup just deleted was not in use, kept, or protected by a ticket.

        `token` is the fencing token of the cleanup's claim.
        """
        self._removed_by[thing] = token
        for block in self.blocks:
            if thing in block.things and not block.is_excused():
                self.fail(f"I15: {thing} was deleted under a running block of {block.program}")
        if self.was_marked_since(thing, self.now_ns()):
            return
        if self._must_object_exist(thing) or self._must_survive_restore(thing):
            self.fail(f"I14: {thing} was confirmed as permanent, and then deleted")
        if any(is_at_or_below(thing, [each.thing]) and self._is_ticket_valid(each) for each in self.tickets):
            self.fail(f"I1: {thing} was deleted while a ticket protected it")

    def check_block_start(self, block: Block, generation: int) -> None:
        """Check that the objects of a `with` block that is starting have not been deleted.

        `generation` is the generation of the leased resource, or 0 if the block has no lease.
        """
        thing = block.things[0]
        if thing not in self.existing and self._removed_by.get(thing, 0) > generation and not block.is_excused():
            self.fail(f"I15: {thing} was deleted, and then granted to {block.program}")

    def check_reported_gone(self, thing: str, ticket: Ticket | None, asked_ns: int, why: str) -> None:
        """Check that `use` was right to refuse an object or a ticket as gone."""
        if self.was_marked_since(thing, asked_ns):
            return
        is_kept = any(each.answered_ns <= asked_ns for each in _find_intents_covering_object(thing, self.confirmations))
        if ticket is None:
            is_promised = is_kept and not self.may_lose_keep(thing)
        elif ticket.is_lost:
            is_promised = self._is_ticket_valid(replace(ticket, is_lost=False)) and not self.was_confirmed([thing])
        else:
            is_promised = self._is_ticket_valid(ticket)
        if is_promised and thing in self.existing:
            self.fail(f"I14: {thing} is kept or has a ticket, but was reported as gone: {why}")
        users = [each for each in self.blocks if thing in each.things and each.began_ns < asked_ns]
        if ticket is None and thing in self.existing and not all(each.is_excused() for each in users):
            self.fail(f"I17: {thing} is in use, but was reported as gone: {why}")

    def check_receiver_refusal(self, ticket: Ticket, why: str) -> None:
        """Fail if an alarm or quota refused the first `use` of a valid ticket (I12).

        Only the first lease taken with a ticket is exempt from alarms and quotas, so later attempts may be refused.
        """
        if ticket.deliveries == 1 and self._is_ticket_valid(ticket):
            self.fail(
                f"I12: {ticket.thing} may be deleted when its ticket expires, because its receiver was refused: {why}"
            )

    def list_open_long_lived_tickets(self) -> list[Ticket]:
        """Return the long-lived tickets that were issued and have not been ended yet."""
        return [each for each in self.tickets if each.is_lasting and each.text and not each.has_ended()]

    def may_lose_keep(self, thing: str) -> bool:
        """Return True if a kept object may have become temporary again, through a restore or an unkeep.

        This matters because a program that began to use the object while it was permanent may have no lease that
        protects it.
        """
        keeps = _find_intents_covering_object(thing, self.confirmations)
        return thing in self._unknown or any(
            each.may_be_undone_by_restore or _find_intents_covering_object(thing, self.erasures) for each in keeps
        )

    def _is_ticket_valid(self, ticket: Ticket) -> bool:
        """Return True if the ticket is certainly valid now, so that its object must exist."""
        is_live = ticket.answered_ns <= self.now_ns() < ticket.expires_ns and not ticket.may_have_ended
        return is_live and not ticket.is_lost and not self.may_lose_keep(ticket.thing)

    def record_confirmation(self, confirmation: Intent, now_ns: int) -> None:
        """Record that a keep was acknowledged, and check that its objects still exist."""
        confirmation.answered_ns = now_ns
        self._check_still_exist(confirmation.things)

    def commit(self, things: Sequence[str]) -> None:
        """Record that the application's database has confirmed these objects, and check that they still exist."""
        self.committed.update(things)
        self._check_still_exist(things)

    def _check_still_exist(self, things: Sequence[str]) -> None:
        for thing in things:
            is_part = is_at_or_below(thing, {*things} - {thing})  # A folder may be kept without a part that was erased.
            is_marked = self.was_marked_since(thing, 0 if is_part else self.now_ns())
            if thing not in self.existing and self._must_object_exist(thing) and not is_marked:
                self.fail(f"I14: {thing} was deleted, and then confirmed as permanent")

    def check_read_refusal(self, name: str, asked_ns: int, why: str, repeated_ns: float = math.inf) -> None:
        """Fail if a reader of a kept resource was told that it is unknown or being cleaned (I14).

        If a restore may have lost the keep, fail only if the client sent the keep again (at `repeated_ns`) before the
        read.
        """
        if self.was_marked_since(name, asked_ns):
            return
        keeps = [each for each in self.confirmations if each.name == name and each.answered_ns <= asked_ns]
        known = (each for each in keeps if not each.may_be_undone or each.answered_ns <= repeated_ns <= asked_ns)
        if any(
            _certainly_took_effect_after(each, _find_intents_covering_object(name, self.erasures)) for each in known
        ):
            self.fail(f"I14: {name} is kept, but cannot be read: {why}")

    def check_reported_cleaned(self, thing: str) -> None:
        """Fail if an object that the cluster reports as cleaned still exists (I13)."""
        if thing in self.existing:
            self.fail(f"I13: {thing} was reported as cleaned, but is still in the application's store")

    def check_reported_already_gone(self, thing: str, generation: int) -> None:
        """Fail if the cluster reports an object as already gone, although its own cleanup deleted it (I13)."""
        is_repeated = (thing, generation) in self.reported_deleted and self.was_marked_since(thing, self.now_ns())
        if self._removed_by.get(thing, 0) > generation and not is_repeated:
            self.fail(f"I13: {thing} was deleted by its cleanup, and is called already gone")

    def record_mark(self, things: Sequence[str]) -> None:
        self._marked_until_ns.update(dict.fromkeys(things, math.inf))

    def record_end_of_mark(self, things: Sequence[str]) -> None:
        self._marked_until_ns.update(dict.fromkeys(things, self.now_ns()))

    def was_marked_since(self, thing: str, since_ns: int) -> bool:
        """Return True if an erasure of the object, or of a folder around it, has stood at any time since then."""
        return is_at_or_below(thing, [each for each, until_ns in self._marked_until_ns.items() if until_ns >= since_ns])

    def record_erased(self, things: Sequence[str], *, is_certain: bool) -> None:
        """Record that a final erasure has ended all keeps, commits and tickets of these objects, or may have."""
        now_ns = self.now_ns()
        self.erasures.append(Intent("", things, now_ns, now_ns if is_certain else math.inf, ends_all=True))
        self.take_back_commit(things)
        for ticket in self.tickets:
            ticket.may_have_ended |= is_at_or_below(ticket.thing, things)

    def take_back_commit(self, things: Sequence[str]) -> None:
        """Let these objects be deleted or stay, because the cluster may have kept them for their commit already."""
        for thing in sorted(self.committed.intersection(things)):
            self.committed.remove(thing)
            self.confirmations.append(Intent(thing, [thing], self.now_ns()))

    def on_cluster_restored(self, backup_ns: int, lost_tokens: range) -> None:
        """Record that the cluster was restored from a backup that covers the time up to `backup_ns`."""
        self.lost_tokens = lost_tokens
        self.restored_ns = self.now_ns()
        lost = (thing for thing, token in self.written.items() if token in lost_tokens)
        self._unknown = {thing for thing in lost if not thing.startswith(TEMPORARY)}
        self._removed_by.clear()
        for each in (*self.confirmations, *self.erasures):
            each.may_be_undone |= each.answered_ns > backup_ns
        for ticket in self.tickets:
            ticket.is_lost = ticket.answered_ns > backup_ns
            if not ticket.is_lost:  # The backup has the ticket, but may lack the request that ended it.
                ticket.has_ended = lambda: False
        for block in self.blocks:
            block.is_void = any(thing not in self.existing for thing in block.things)

    def was_confirmed(self, things: Sequence[str]) -> bool:
        return any(_find_intents_covering_object(thing, self.confirmations) for thing in things)

    def is_shared_with_other_resource(self, name: str, things: Sequence[str]) -> bool:
        """Return True if a program has requested one of these objects under a resource name other than `name`.

        A request for a parent or a child of one of the objects counts too.
        """
        others = [place for place, names in self.names.items() if names != {name}]
        return any(is_at_or_below(thing, others) for thing in things) or any(
            is_at_or_below(place, things) for place in others
        )

    def find_leftovers(self, named: Collection[str]) -> list[str]:
        """Return the objects that still exist but should be deleted by the end of the run (rule 3 above).

        `named` lists the objects and folders that `status` reports as blocked, which may remain.
        """
        there = [thing for thing in sorted(self.written) if thing in self.existing]
        tracked = (thing for thing in there if self.written[thing] not in self.lost_tokens)
        held = [
            *named,
            *(each.thing for each in self.tickets if each.is_lasting and not (each.text or each.has_ended())),
        ]
        if self.lost_tokens and not self.ends_waits:
            tracked = (
                each for each in there if each.startswith(TEMPORARY) and self.written[each] > self.lost_tokens[-1]
            )
        return [thing for thing in tracked if not self._may_object_remain(thing) and not is_at_or_below(thing, held)]

    def _must_object_exist(self, thing: str) -> bool:
        """Return True if the application has committed the object, or it was surely kept and not unkept since."""
        erasures = _find_intents_covering_object(thing, self.erasures)
        keeps = _find_intents_covering_object(thing, self.confirmations)

        def may_end_keep(erasure: Intent, keep: Intent) -> bool:
            owners = keeps if keep.renews else [keep]
            return erasure.ends_all or any(erasure.name == each.name for each in owners)

        return thing in self.committed or any(
            _certainly_took_effect_after(keep, [each for each in erasures if may_end_keep(each, keep)])
            for keep in keeps
        )

    def _must_survive_restore(self, thing: str) -> bool:
        """Return True if this object was kept before a restore, and must survive even if the backup lacks the keep.

        The object's name is random, so no later job leases it. The object can therefore be deleted only if an operator
        ends the waiting period that the restore imposes on cleanups.
        """
        is_kept = any(
            each.answered_ns < self.restored_ns for each in _find_intents_covering_object(thing, self.confirmations)
        )
        return (
            is_kept
            and thing.startswith(TEMPORARY)
            and not self.ends_waits
            and not _find_intents_covering_object(thing, self.erasures)
        )

    def _may_object_remain(self, thing: str) -> bool:
        """Return True if the object may still exist at the end of the run.

        That is so if the application's database has committed it, or if it may have been kept and was not surely unkept
        afterwards.
        """
        confirmations = _find_intents_covering_object(thing, self.confirmations)
        is_erased = any(
            _certainly_took_effect_after(each, confirmations)
            for each in _find_intents_covering_object(thing, self.erasures)
        )
        return thing in self.committed or (bool(confirmations) and not is_erased)


def _certainly_took_effect_after(intent: Intent, others: Sequence[Intent]) -> bool:
    """Return True if `intent` surely took effect, and was sent after all `others` had been answered."""
    is_certain = intent.answered_ns < math.inf and not intent.may_be_undone_by_restore
    return is_certain and all(each.answered_ns <= intent.sent_ns for each in others)


def _find_intents_covering_object(thing: str, intents: Sequence[Intent]) -> list[Intent]:
    """Return the keep or unkeep requests that apply to an object, directly or through a folder that contains it."""
    return [each for each in intents if is_at_or_below(thing, each.things)]


def is_at_or_below(thing: str, places: Collection[str]) -> bool:
    """Return True if the key `thing` equals one of `places`, or lies below one of them."""
    return any(f"{thing}/".startswith(f"{each}/") for each in places)
