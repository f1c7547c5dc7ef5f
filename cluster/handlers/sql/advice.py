"""The advice that the `sql` handler appends to its errors and warnings. Tests check that each piece of advice works."""

COUNT_IS_NO_IDENTITY = "selects only a count, which cannot tell the original rows from re-created ones"
OBSERVE_ONE_ROW = "select the token or xmin of the parent's row, or of the last row with ORDER BY … DESC LIMIT 1"
REPEAT_IT = "give the step `batches_max`, so that it repeats until no row is left"
LIMIT_THE_BATCH = "give the step a LIMIT, and a `rows_max` that is at least as high"
ALLOW_MORE_ROWS = "if that many rows are expected, raise `rows_max`, or give the step a LIMIT and `batches_max`"
ALLOW_MORE_BATCHES = "if the statement is correct, run `cleanup retry` to allow the same number of batches again"
SELECT_WHAT_GOES = "put every condition before the LIMIT, and write a soft delete as an UPDATE"
NAME_ROWS_EXACTLY = "select the rows by their key, or name ctid only in (tableoid, ctid) IN (SELECT tableoid, ctid …)"
RESTORE_THE_PARENT = "if nothing uses them, insert the parent again with the token 0; a foreign key prevents this"
RUN_IT_ONCE = (
    "if this step copies or counts the deleted rows, merge it into the step that deletes them: WITH gone AS (DELETE … "
    "RETURNING *) INSERT …; otherwise move it after the batched steps, where those rows are gone"
)
SHARE_THE_NAME = "set `database` in the new handler to that of the old one, which by default is the old handler's name"
LOCK_FIRST = (
    "if a step or a trigger changes a busy row, such as a counter, lock that row in a first step: SELECT … FOR UPDATE"
)
ADD_AN_INDEX = (
    "the likely cause is a missing index, for the statement's WHERE or for a foreign key that refers to its rows; very"
    " many rows need a LIMIT and `batches_max`"
)


def format_foreign_key_advice(table: str, columns: str) -> str:
    """Return the advice for a timeout in a foreign key check, which is to index the referencing columns."""
    return (
        f"the likely cause is a foreign key or cascade without an index: CREATE INDEX ON {table} ({columns}); if that"
        " index exists, delete the referencing rows in an earlier step with `batches_max`"
    )
