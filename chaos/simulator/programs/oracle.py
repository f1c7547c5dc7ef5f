"""Judges what an application sees: its blocks, its confirmations, and which things exist.

1. A thing exists while a block on it runs. `Program` has the exceptions. No block begins on a thing that was deleted.
2. A confirmed thing exists, and can be read, until the name that confirmed it erases it, or an erasure ends all keeps.
3. Everything else that was written is gone in the end, or `status` names it.
4. What the cluster calls cleaned is gone. What its own cleanup has deleted, it does not call already gone.
5. A thing exists, and can be taken over, until its ticket expires, a block with it completes, or a restore loses it.

A confirmation or erasure without an answer may take effect at any later time, or never. One that a backup lacks may be
undone by the restore, and what was written under a lease that it lacks may be left. A commit survives every restore.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Container, Sequence
from dataclasses import dataclass, field, replace

TEMPORARY = "tmp/"
"""The folder of `temp_file` and `temp_dir`."""


@dataclass(slots=True, eq=False)
class Block:
    """A running block. `is_excused`: whether rule 1 makes an exception for it now."""

    program: str
    things: Sequence[str]
    is_excused: Callable[[], bool]
    session_id: str = ""
    """Of a temporary thing's lease."""
    began_ns: int = 0
    is_void: bool = False
    """Whether a restore made the cluster forget that one of its things was deleted."""


@dataclass(slots=True, eq=False)
class Intent:
    """A confirmation or an erasure of things, and of everything within them, under the name of a resource."""

    name: str
    things: Sequence[str]
    sent_ns: int
    answered_ns: float = math.inf
    ends_all: bool = False
    """Whether this erasure may end the keeps of other names."""
    renews: bool = False
    """Whether this confirmation has no lease. It then renews an earlier keep of its thing, under that one's name."""
    may_be_undone: bool = False
    outlasts_restore: Callable[[], bool] = lambda: False

    @property
    def is_in_doubt(self) -> bool:
        return self.may_be_undone and not self.outlasts_restore()


@dataclass(slots=True, eq=False)
class Ticket:
    """What a program has asked for with `hand_over`. One that `is_lasting` does not expire during the run."""

    thing: str
    expires_ns: float
    is_lasting: bool = False
    text: str = field(default="", repr=False)
    answered_ns: float = math.inf
    may_have_ended: bool = False
    is_lost: bool = False
    """Whether a backup lacks it."""
    deliveries: int = 0
    has_ended: Callable[[], bool] = field(default=lambda: False, repr=False)


@dataclass(slots=True)
class ApplicationOracle:
    """`existing` is the store's content. Programs add their blocks and intents, and remove refused intents."""

    existing: Container[str]
    fail: Callable[[str], None]
    now_ns: Callable[[], int] = lambda: 0
    ends_waits: bool = False
    """Whether the operator ends the waits after a restore. Otherwise only new temporary things have to go."""
    blocks: list[Block] = field(default_factory=list)
    confirmations: list[Intent] = field(default_factory=list)
    erasures: list[Intent] = field(default_factory=list)
    tickets: list[Ticket] = field(default_factory=list)
    committed: set[str] = field(default_factory=set)
    """The things that the application's own database confirms."""
    written: dict[str, int] = field(default_factory=dict)
    """Each with the token of the last lease under which it was written."""
    names: defaultdict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    """The names under which each thing was asked for."""
    lost_tokens: range = range(0)
    """Those of the leases that the backup lacks."""
    _unknown: Container[str] = ()
    """What `session.lease` made after the backup. Until its maker is back, `use` takes it for permanent."""
    restored_ns: int = -1
    _removed_by: dict[str, int] = field(default_factory=dict)

    def removed(self, thing: str, token: int = 0) -> None:
        """A cleanup has just removed a thing, under the claim with this token."""
        self._removed_by[thing] = token
        for block in self.blocks:
            if thing in block.things and not block.is_excused():
                self.fail(f"I15: {thing} was deleted under a running block of {block.program}")
        if self._must_exist(thing) or self._is_saved_by_doubt(thing):
            self.fail(f"I14: {thing} was confirmed, and then deleted")
        if any(_within(thing, [each.thing]) and self._protects(each) for each in self.tickets):
            self.fail(f"I1: {thing} was deleted under a ticket")

    def granted(self, block: Block, generation: int) -> None:
        """A block begins, with a lease on this generation, or with none."""
        thing = block.things[0]
        if thing not in self.existing and self._removed_by.get(thing, 0) > generation and not block.is_excused():
            self.fail(f"I15: {thing} was deleted, and then granted to {block.program}")

    def called_gone(self, thing: str, ticket: Ticket | None, asked_ns: int, why: str) -> None:
        """`use` has refused a thing, or `take_over` a ticket."""
        is_kept = any(each.answered_ns <= asked_ns for each in _about(thing, self.confirmations))
        is_promised = self._protects(ticket) if ticket else is_kept and not self.may_lose_keep(thing)
        if ticket and ticket.is_lost:
            is_promised = self._protects(replace(ticket, is_lost=False)) and not self.was_confirmed([thing])
        if is_promised and thing in self.existing:
            self.fail(f"I14: {thing} is kept or has a ticket, and is called gone: {why}")
        users = [each for each in self.blocks if thing in each.things and each.began_ns < asked_ns]
        if ticket is None and thing in self.existing and not all(each.is_excused() for each in users):
            self.fail(f"I17: {thing} is in use, and is called gone: {why}")

    def turned_away(self, ticket: Ticket, why: str) -> None:
        """An alarm or a quota has refused `take_over`. A ticket admits one lease, so only its first try counts."""
        if ticket.deliveries == 1 and self._protects(ticket):
            self.fail(f"I12: {ticket.thing} may be deleted when its ticket expires, and its consumer is refused: {why}")

    def waiting_tickets(self) -> list[Ticket]:
        """The lasting tickets that a queue still has."""
        return [each for each in self.tickets if each.is_lasting and each.text and not each.has_ended()]

    def may_lose_keep(self, thing: str) -> bool:
        """Whether it seemed permanent, so that its users may have got no lease, and may be temporary again."""
        keeps = _about(thing, self.confirmations)
        return thing in self._unknown or any(each.is_in_doubt or _about(thing, self.erasures) for each in keeps)

    def _protects(self, ticket: Ticket) -> bool:
        is_live = ticket.answered_ns <= self.now_ns() < ticket.expires_ns and not ticket.may_have_ended
        return is_live and not ticket.is_lost and not self.may_lose_keep(ticket.thing)

    def confirmed(self, confirmation: Intent, now_ns: int) -> None:
        """A program was told that its things are permanent."""
        confirmation.answered_ns = now_ns
        self._require(confirmation.things)

    def commit(self, things: Sequence[str]) -> None:
        self.committed.update(things)
        self._require(things)

    def _require(self, things: Sequence[str]) -> None:
        for thing in things:
            if thing not in self.existing and self._must_exist(thing):
                self.fail(f"I14: {thing} was deleted, and then confirmed")

    def reader_refused(self, name: str, asked_ns: int, why: str, repeated_ns: float = math.inf) -> None:
        """A reader was told that this name is unknown, or is being cleaned. A lost keep counts once it is repeated."""
        keeps = [each for each in self.confirmations if each.name == name and each.answered_ns <= asked_ns]
        known = (each for each in keeps if not each.may_be_undone or each.answered_ns <= repeated_ns <= asked_ns)
        if any(_follows(each, _about(name, self.erasures)) for each in known):
            self.fail(f"I14: {name} is kept, and cannot be read: {why}")

    def called_cleaned(self, thing: str) -> None:
        if thing in self.existing:
            self.fail(f"I13: {thing} was called cleaned, and is still in the application's store")

    def called_already_gone(self, thing: str, generation: int) -> None:
        if self._removed_by.get(thing, 0) > generation:
            self.fail(f"I13: {thing} was deleted by its cleanup, and is called already gone")

    def restored(self, backup_ns: int, lost_tokens: range) -> None:
        """The cluster goes on from a backup that was taken at that time."""
        self.lost_tokens, self.restored_ns = lost_tokens, self.now_ns()
        lost = (thing for thing, token in self.written.items() if token in lost_tokens)
        self._unknown = {thing for thing in lost if not thing.startswith(TEMPORARY)}
        self._removed_by.clear()
        for each in (*self.confirmations, *self.erasures):
            each.may_be_undone |= each.answered_ns > backup_ns
        for ticket in self.tickets:
            ticket.is_lost = ticket.answered_ns > backup_ns
            if not ticket.is_lost:  # the backup may lack its end
                ticket.has_ended = lambda: False
        for block in self.blocks:
            block.is_void = any(thing not in self.existing for thing in block.things)

    def was_confirmed(self, things: Sequence[str]) -> bool:
        return any(_about(thing, self.confirmations) for thing in things)

    def has_other_names(self, name: str, things: Sequence[str]) -> bool:
        """Whether another name has asked for one of these things, for a folder around it, or for something in it."""
        others = [place for place, names in self.names.items() if names != {name}]
        return any(_within(thing, others) for thing in things) or any(_within(place, things) for place in others)

    def left_over(self, named: Collection[str]) -> list[str]:
        """The things that break rule 3 if this is the end. `named`: the things and folders that `status` names."""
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
        return [thing for thing in tracked if not self._may_stay(thing) and not _within(thing, held)]

    def _must_exist(self, thing: str) -> bool:
        erasures = _about(thing, self.erasures)
        keeps = _about(thing, self.confirmations)

        def may_end(erasure: Intent, keep: Intent) -> bool:
            return erasure.ends_all or any(erasure.name == each.name for each in (keeps if keep.renews else [keep]))

        return thing in self.committed or any(
            _follows(keep, [each for each in erasures if may_end(each, keep)]) for keep in keeps
        )

    def _is_saved_by_doubt(self, thing: str) -> bool:
        """No later job leases a drawn name, so a restore that loses its keep deletes it only at the operator's word."""
        is_kept = any(each.answered_ns < self.restored_ns for each in _about(thing, self.confirmations))
        return is_kept and thing.startswith(TEMPORARY) and not self.ends_waits and not _about(thing, self.erasures)

    def _may_stay(self, thing: str) -> bool:
        confirmations = _about(thing, self.confirmations)
        is_erased = any(_follows(each, confirmations) for each in _about(thing, self.erasures))
        return thing in self.committed or (bool(confirmations) and not is_erased)


def _follows(intent: Intent, others: Sequence[Intent]) -> bool:
    """Whether it certainly took effect, and after all the others."""
    is_certain = intent.answered_ns < math.inf and not intent.is_in_doubt
    return is_certain and all(each.answered_ns <= intent.sent_ns for each in others)


def _about(thing: str, intents: Sequence[Intent]) -> list[Intent]:
    return [each for each in intents if _within(thing, each.things)]


def _within(thing: str, places: Collection[str]) -> bool:
    return any(f"{thing}/".startswith(f"{each}/") for each in places)
