"""The errors of the `sql` handler are stored, and shown to people who may not read the database rows."""

from garbagetruck.cluster.handlers.interface import NOT_OBSERVED, Verdict
from tests.integration.cleanup.calls import call_of
from tests.integration.cleanup.databases import Database


async def test_constraint_error_hides_row_values(database: Database) -> None:
    await database.write(42, 50, "hush")
    blank = "UPDATE {schema}.uploads SET fencing_token = NULL WHERE id = :id AND fencing_token < :fencing_token"
    async with database.handler(database.statement(blank)) as handler:
        result = await handler.clean(call_of(handler, {"id": "42"}, identity=NOT_OBSERVED))
    assert result.verdict is Verdict.FAILED
    assert "violates not-null constraint" in result.error
    assert "hush" not in result.error
