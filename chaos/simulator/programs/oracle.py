"""Judges what an application sees: its blocks, its confirmations, and which things exist. It knows nothing of leases.

1. A thing exists while a block on it runs, unless that program was cut off alone, or was told of a close or revocation.
2. A confirmed thing exists until it is erased on purpose.
3. Everything else that was written is gone in the end, or `status` names it.

A confirmation or erasure without an answer may take effect at any later time, or never.
"""

import math
from collections.abc import Callable, Collection, Container, Sequence
from dataclasses import dataclass, field


@dataclass(slots=True, eq=False)
class Block:
    """A running block. `is_excused`: whether rule 1 makes an exception for it now."""

    program: str
    things: Sequence[str]
    is_excused: Callable[[], bool]


@dataclass(slots=True, eq=False)
class Intent:
    """A confirmation or an erasure of things, and of everything within them."""

    things: Sequence[str]
    sent_ns: int
    answered_ns: float = math.inf


@dataclass(slots=True)
class ApplicationOracle:
    """`existing` is the store's content. Programs add their blocks and intents, and remove refused intents."""

    existing: Container[str]
    fail: Callable[[str], None]
    blocks: list[Block] = field(default_factory=list)
    confirmations: list[Intent] = field(default_factory=list)
    erasures: list[Intent] = field(default_factory=list)
    written: set[str] = field(default_factory=set)
    removals: int = 0

    def removed(self, thing: str) -> None:
        """A cleanup has just removed a thing."""
        self.removals += 1
        for block in self.blocks:
            if thing in block.things and not block.is_excused():
                self.fail(f"I15: {thing} was deleted under a running block of {block.program}")
        if self._must_exist(thing):
            self.fail(f"I14: {thing} was confirmed, and then deleted")

    def confirmed(self, confirmation: Intent, now_ns: int) -> None:
        """A program was told that its things are permanent."""
        confirmation.answered_ns = now_ns
        for thing in confirmation.things:
            if thing not in self.existing and self._must_exist(thing):
                self.fail(f"I14: {thing} was deleted, and then confirmed")

    def left_over(self, named: Collection[str]) -> list[str]:
        """The things that break rule 3 if this is the end. `named`: the things and folders that `status` names."""
        there = (thing for thing in sorted(self.written) if thing in self.existing)
        return [thing for thing in there if not self._may_stay(thing) and not _within(thing, named)]

    def _must_exist(self, thing: str) -> bool:
        return any(_follows(each, _about(thing, self.erasures)) for each in _about(thing, self.confirmations))

    def _may_stay(self, thing: str) -> bool:
        confirmations = _about(thing, self.confirmations)
        return bool(confirmations) and not any(_follows(each, confirmations) for each in _about(thing, self.erasures))


def _follows(intent: Intent, others: Sequence[Intent]) -> bool:
    """Whether it certainly took effect, and after all the others."""
    return intent.answered_ns < math.inf and all(each.answered_ns <= intent.sent_ns for each in others)


def _about(thing: str, intents: Sequence[Intent]) -> list[Intent]:
    return [each for each in intents if _within(thing, each.things)]


def _within(thing: str, places: Collection[str]) -> bool:
    return any(f"{thing}/".startswith(f"{each}/") for each in places)
