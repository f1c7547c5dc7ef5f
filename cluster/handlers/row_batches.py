"""The types that the cleanup executor exchanges with a built-in handler that deletes rows in several transactions.

Each transaction is a *row batch*. The handler's `Observation` says how many there may be. The executor then records in
the claim how many row batches may be committed, and calls the handler's `clean` with a `RowBatchCall`. The handler
counts its commits in that call's `Tally`, so the executor knows the count even if the call times out.
"""

from collections.abc import Callable
from dataclasses import dataclass

from garbagetruck.cluster.handlers.interface import CleanupCall


@dataclass(frozen=True, slots=True)
class RowBatch:
    """One transaction of a batched SQL cleanup: which step it ran, and how many rows it affected."""

    step: int | None
    """The index of the batched step that affected rows. None for the last row batch, which runs the other steps."""
    rows: int = 0


class Tally:
    """Counts the row batches that each step of an SQL cleanup has committed under one claim.

    The claim allows each step only a certain number of row batches, which is given in `reserved`.
    """

    def __init__(self, reserved: tuple[int, ...], is_held_back: Callable[[], bool] = lambda: False) -> None:
        self.reserved = reserved
        """For each SQL step, how many row batches it may commit. 0 if the step has reached its `batches_max`."""
        self.is_held_back = is_held_back
        """Returns True if the cleanup has been blocked since its claim, for example by a pause or a hold."""
        self.committed = [0] * len(reserved)
        self.rows = 0
        self.unconfirmed: RowBatch | None = None
        """The row batch whose commit may have been sent to the database, but has not been acknowledged."""
        self.is_at_limit = False
        """True if a step has committed `batches_max` row batches and still found more rows."""

    def may_commit(self, step: int) -> bool:
        return self.committed[step] < self.reserved[step]

    def confirm(self) -> None:
        """Count the `unconfirmed` row batch as committed."""
        row_batch = self.unconfirmed
        assert row_batch is not None, "`unconfirmed` must be set before a row batch is committed"
        self.unconfirmed = None
        if row_batch.step is not None:
            self.committed[row_batch.step] += 1
            self.rows += row_batch.rows


@dataclass(frozen=True, slots=True, kw_only=True)
class RowBatchCall(CleanupCall):
    """A `CleanupCall` for an attempt that may commit several row batches, which it counts in `tally`."""

    tally: Tally
