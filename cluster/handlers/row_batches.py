"""What passes between the executor and a built-in handler that deletes rows in committed batches.

`observe` returns a `BatchedIdentity`. The executor then reserves some batches in the claim, and calls `clean` with a
`BatchedCall`. The handler counts its commits in that call's `Tally`, so the count is known even if the call times out.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Self

from garbagetruck.cluster.handlers.interface import CleanupCall


class BatchedIdentity(str):  # noqa: SLOT000 - a subclass of `str` cannot have slots
    """The identity of a target that is deleted in batches."""

    batches_max: tuple[int, ...]
    """The limit of each batched step, in their order."""

    def __new__(cls, identity: str, batches_max: tuple[int, ...]) -> Self:
        made = super().__new__(cls, identity)
        made.batches_max = batches_max
        return made


@dataclass(frozen=True, slots=True)
class Batch:
    """What one transaction has touched."""

    step: int | None
    """Which of the batched steps has touched rows, from 0. None in the last batch, which runs the later steps."""
    rows: int = 0


class Tally:
    """The batches of one claim: how many each batched step may commit, and how many it has committed."""

    def __init__(self, reserved: tuple[int, ...], is_held_back: Callable[[], bool] = lambda: False) -> None:
        self.reserved = reserved
        """It is 0 for a step that has reached its `batches_max`."""
        self.is_held_back = is_held_back
        """Whether a pause, a hold or the like has come since the claim."""
        self.committed = [0] * len(reserved)
        self.rows = 0
        self.unconfirmed: Batch | None = None
        """The batch whose commit may have been sent, and has no answer."""
        self.is_at_limit = False
        """Whether a step has found more rows after its `batches_max`."""

    def may_commit(self, step: int) -> bool:
        return self.committed[step] < self.reserved[step]

    def confirm(self) -> None:
        """Count the `unconfirmed` batch as committed."""
        batch = self.unconfirmed
        assert batch is not None, "a batch is announced before its commit"
        self.unconfirmed = None
        if batch.step is not None:
            self.committed[batch.step] += 1
            self.rows += batch.rows


@dataclass(frozen=True, slots=True, kw_only=True)
class BatchedCall(CleanupCall):
    """An attempt that may commit several batches."""

    tally: Tally
