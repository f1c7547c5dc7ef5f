"""The specification of a block: how each row of the table may end. It shares no code with either client."""

from contextlib import suppress
from copy import deepcopy
from dataclasses import dataclass, field
from itertools import permutations, product
from typing import NamedTuple

UNANSWERED = {"no_answer", "no_request", "outage"}
"""The faults under which no write is answered. They last for one step."""


class Outcome(NamedTuple):
    calls: tuple[str, ...]
    """What each call said: "ok", or the kind of its error. "unseen": the program never looked."""
    end: str
    """What the block said."""
    was_there: bool | None
    """Whether the thing was on the disk, whole, at the end of the body. None if calls were under way."""
    claims: tuple[str, ...]
    """What protects the thing once all blocks have ended: "kept", or its tickets, "entered" and "made"."""
    is_there: bool
    """Whether the thing is still on the disk, whole, when all cleanups are done."""
    has_result: bool
    """Whether the destination of `keep_as` has the thing's content, and is kept. Otherwise it is as before."""
    has_fallen_back: bool = False
    """Whether the thing was made in the system's temporary folder."""


class Error(Exception):
    pass


def refuse(kind, when):
    if when:
        raise Error(kind)


@dataclass
class Block:
    entry: str
    client: str
    faults: set[str] = field(default_factory=set)
    """Those that last at the moment."""
    failed: set[str] = field(default_factory=set)
    """The calls that have failed, and were not repeated."""
    done: set[str] = field(default_factory=set)
    tickets_made: int = 0
    is_there: bool = True
    is_lost = is_renamed = has_result = is_promised = has_reader = has_fallen_back = False
    was_there = None

    def __post_init__(self):
        self.has_fallback = self.entry.startswith("fallback")
        self.is_own = self.entry.startswith("new") or self.has_fallback
        self.is_folder = self.entry.endswith("dir")
        self.is_kept, self.is_tracked = self.entry.endswith("kept"), self.entry != "use_untracked"
        self.by_ticket = self.has_ticket = self.entry.startswith("use_ticket")
        self.has_maker = self.entry in {"use_path", "use_part"}
        self.has_lease = self.is_tracked and not self.is_kept

    @property
    def is_claimed(self):
        others = self.has_ticket or self.tickets_made > 0 or self.has_maker or self.has_reader
        return others or self.is_kept or not self.is_tracked

    def write(self, *, is_new_lease=False):
        """A call that changes the cluster. An alarm refuses new leases, unless a ticket protects the thing (I12)."""
        refuse("storage_low", is_new_lease and "alarm" in self.faults and (self.is_kept or not self.has_ticket))
        refuse("unanswered", self.faults & UNANSWERED)

    # -- The steps -----------------------------------------------------------------------------------------------------

    def enter(self):
        refuse("gone", not self.is_there)
        if self.has_fallback and self.faults & UNANSWERED:
            self.has_fallen_back = True
            return
        self.is_there = not self.is_own
        refuse("failed_fast", "outage" in self.faults)
        refuse("not_protected", "restore" in self.faults and not self.is_tracked)
        if self.has_lease:  # I20: a permanent thing is leased too, but the block goes on if that fails
            self.write(is_new_lease=True)
        self.is_there = True

    def keep(self):
        """I15: it goes on when its caller has stopped waiting. In Python, only a keep through a lease does.

        I20: the lease stays until the block ends. From now on no fault that strikes it makes the block fail.
        """
        refuse("invalid", self.is_renamed or self.has_fallback or self.entry == "use_part")
        refuse("lost", self.is_lost)
        self.is_kept |= self.has_lease or self.client == "node" or not self.faults & {"no_request", "outage"}
        self.is_promised = True
        if "keep" not in self.done:
            self.write()
        refuse("gone", not (self.has_lease or self.is_there))

    def keep_as(self, destination="free"):
        """I1: only what nobody else may need is renamed."""
        refuse("invalid", destination == "bucket" or (self.is_renamed and destination != "free"))
        if self.is_renamed:
            return
        refuse("invalid", self.has_fallback and (destination == "mount" or (self.is_folder and self.is_there)))
        refuse("lost", self.is_lost)
        refuse("missing", not self.is_there)
        refuse("invalid", destination == "mount")
        refuse("exists" if self.is_folder else "is_folder", destination == "folder")
        has_made_lease = self.is_own and not self.has_fallen_back and self.entry != "fallback_part"
        is_alone = has_made_lease and not (self.is_promised or self.has_reader)
        refuse("invalid", self.is_folder and not is_alone)
        refuse("target_in_use", destination == "leased")
        refuse("target_overlaps", destination == "within")
        self.write(is_new_lease=not is_alone)  # a copy is a temporary file until it has its name
        self.has_result, self.is_renamed, self.is_there = True, is_alone, not is_alone

    def hand_over(self):
        """I15: a ticket that the program never got does not stay."""
        refuse("invalid", self.is_renamed or self.has_fallback)
        self.is_promised = True
        refuse("lost", self.is_lost)
        refuse("storage_low", "alarm" in self.faults)
        self.write()
        self.tickets_made += 1

    def end_ticket(self):
        """Without an answer it returns, and the ticket is ended later."""
        refuse("invalid", not self.by_ticket)
        refuse("lost", self.is_lost)
        self.has_ticket = False

    def remove(self):
        self.is_there = False

    def leave(self, error):
        refuse(error, error)
        refuse("lost", self.is_lost and not self.is_renamed)

    def strike(self, fault, *, is_entered):
        self.faults.add(fault)
        if fault == "reader":
            self.has_reader = is_entered and not self.has_fallback  # scratch is private
        elif fault == "others_leave":
            self.has_ticket = self.has_maker = False
            self.is_there &= is_entered or self.is_claimed or self.is_own
        elif fault == "loss" and is_entered and not self.is_claimed:
            self.is_lost, self.is_there = True, False
        elif fault == "restore":  # a program that still runs repeats its keeps and leases, but not its tickets
            self.has_ticket, self.tickets_made = self.by_ticket, 0

    # -- Rows ----------------------------------------------------------------------------------------------------------

    def call(self, name):
        method, _, destination = name.partition("_as_")
        try:
            self.keep_as(destination) if destination else getattr(self, method)()
        except Error as error:
            self.failed.add(name)
            return str(error)
        self.failed.discard(name)
        self.done.add(name)
        return "ok"

    def outcome(self, said, end):
        self.has_maker = self.has_reader = False
        tickets = ("entered",) * self.has_ticket + ("made",) * self.tickets_made
        claims = ("kept",) if self.is_kept else tickets if self.is_tracked else ()
        is_spared = self.is_claimed or "restore" in self.faults  # I9
        is_there = self.is_there and is_spared and not self.has_fallback  # its own program deletes scratch
        return Outcome(tuple(said), end, self.was_there, claims, is_there, self.has_result, self.has_fallen_back)


def outcomes(row):
    """All ways in which the row may end."""
    calls, thrown = row.calls, "raised" if row.leave == "raises" else ""
    if row.timing == "in_turn":
        return {_in_turn(row, thrown)}
    if row.timing == "at_once":
        return {each for order in permutations(range(len(calls))) for each in _at_once(row, order, thrown)}
    return set(_not_awaited(row, thrown))


def _in_turn(row, thrown):
    block, said = Block(row.enter, row.client), []
    try:
        for step, name in enumerate(("enter", *row.calls, "leave")):
            block.faults -= UNANSWERED
            if step == row.at:
                block.strike(row.fault, is_entered=step > 0)
            if name == "enter":
                block.enter()
            elif name == "leave":
                block.was_there = block.is_there
                block.leave(thrown)
            else:
                said.append(block.call(name))
    except Error as error:
        return block.outcome(said, str(error))
    return block.outcome(said, "ok")


def _ended(block, said, error):
    with suppress(Error):
        block.leave(error)
    return block.outcome(said, error or "ok")


def _at_once(row, order, thrown):
    """As in some order. But `end_ticket` takes effect only last, and only after successes. It may refuse to wait."""
    for waits in (True, False):
        block, said = Block(row.enter, row.client), [""] * len(order)
        others = [each for each in order if row.calls[each] != "end_ticket"]
        for index in (*others, *(each for each in order if each not in others)):
            if index not in others and others and (block.failed or not waits):
                said[index] = "invalid"
                block.failed.add("end_ticket")
            else:
                said[index] = block.call(row.calls[index])
        yield _ended(block, said, thrown)
    if row.calls == ("keep_as", "keep_as") and block.is_renamed and row.client != "node":
        for error in ("missing", "exists"):  # Python does not put them in line, so both may try to rename
            yield _ended(block, [error if each == order[0] else "ok" for each in range(2)], thrown)


def _not_awaited(row, thrown):
    """The last call takes effect, and a failure that nobody looks at fails the block.

    Python cannot begin what was never awaited. It makes up for a `keep` or `end_ticket`, and otherwise fails the block.
    It also does so in place of waiting for a `keep_as`.
    """
    *awaited, last = row.calls
    block, is_looked_at = Block(row.enter, row.client), row.timing == "in_background"
    before = [*map(block.call, awaited)]
    untouched, said = deepcopy(block), block.call(last)
    failure = "" if is_looked_at or said == "ok" else said
    yield _ended(block, [*before, said if is_looked_at else "unseen"], thrown or failure)
    if row.client == "node":
        return
    if said != "ok" or last == "keep_as" or (last == "hand_over" and not is_looked_at):
        told = ("unseen",) if not is_looked_at else ("invalid", said) if untouched.is_renamed else ("invalid",)
        for each, end in product(told, (thrown or "invalid", "invalid")):
            yield _ended(deepcopy(untouched), [*before, each], end)
    if last == "end_ticket" and thrown:
        yield _ended(untouched, [*before, said if is_looked_at else "unseen"], thrown)
    if last == "keep" and said == "gone" and not is_looked_at:  # the end of a block does not look at the disk
        yield _ended(block, [*before, "unseen"], thrown)
