"""FORMAT: the records of the row batches that an `sql` cleanup has committed."""

from garbagetruck.cluster.machine.records.record import Record

RowBatchCounts = tuple[int, ...]
"""A number of row batches for each batched step of an `sql` cleanup, in the order of the steps."""


class RowBatchReport(Record, frozen=True):
    """A report of the row batches that one cleanup attempt has committed.

    Added in feature level 12.
    """

    used: RowBatchCounts = ()
    """For each step of an `sql` cleanup, how many row batches have been committed or may have been."""
    batches: int = 0
    """How many row batches are known to have committed."""
    rows: int = 0
    """The total number of rows in the row batches that are known to have committed."""
    is_exact: bool = True
    """True if the outcome of every commit is known."""
    is_at_limit: bool = False
    """True if a step still found more rows after it had run its `batches_max` row batches."""

    @property
    def is_untouched(self) -> bool:
        """True if the attempt is known to have committed no row batch."""
        return self.is_exact and not self.batches


class RowBatchProgress(Record, frozen=True):
    """The totals of all `RowBatchReport`s for a resource's current cleanup: see `cleaning/row_batches.py`.

    Added in feature level 12.
    """

    namespace: str
    name: str
    used: RowBatchCounts = ()
    """For each step, how many row batches count towards its `batches_max`."""
    batches: int = 0
    rows: int = 0
    is_exact: bool = True
    reserved: RowBatchCounts = ()
    """For each step, how many row batches the running claim may commit. Empty if no such claim is running."""
