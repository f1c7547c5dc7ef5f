"""The examples of docs/operations/handlers.md do at real stores what they say."""

import tomllib
from typing import Any

from garbagetruck.cluster.config.tables import LIMITS
from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.interface import CleanupResult, Handler, Verdict
from garbagetruck.cluster.handlers.s3 import create_handler
from garbagetruck.cluster.handlers.s3.remains import VERSIONS_REMAIN
from garbagetruck.cluster.handlers.sql import make_sql_handler_factory
from tests.integration.cleanup.calls import call_of
from tests.integration.cleanup.databases import Database
from tests.integration.cleanup.manual import MANUAL, blocks
from tests.integration.cleanup.stores import CREDENTIALS, Bucket


def documented(name: str, kind: str) -> dict[str, Any]:
    """A handler's own options as the page shows them."""
    (table,) = [
        tables[name]
        for page in MANUAL
        for block in blocks(page, "toml")
        if name in (tables := tomllib.loads(block)["handlers"]) and tables[name]["kind"] == kind
    ]
    return {key: value for key, value in table.items() if key not in {"kind", *LIMITS}}


async def cleaned(handler: Handler, parameters: dict[str, str], token: int) -> CleanupResult:
    await handler.start()
    try:
        identity = await handler.observe(parameters)
        return await handler.clean(call_of(handler, parameters, token=token, identity=identity))
    finally:
        await handler.stop()


async def test_sql_example_deletes_one_upload_with_parts(database: Database) -> None:
    for key in (42, 43):
        await database.write(key, 50)
        await database.execute("INSERT INTO parts VALUES ($1, 1), ($1, 2)", key)
    await database.execute("ALTER TABLE uploads ALTER fencing_token DROP NOT NULL")
    await database.execute("INSERT INTO uploads VALUES (44, NULL)")
    reached = {
        "dsn": f"{database.dsn()}&search_path={database.schema}",
        "password_file": str(database.server.password_file),
    }
    handler = make_sql_handler_factory(run_directly)({**documented("orders", "sql"), **reached}, "orders")
    parameters = {"statement": "upload", "id": "42"}
    assert handler.canonical_target(parameters) == "sql:/orders/uploads/42"
    assert await cleaned(handler, parameters, token=100) == CleanupResult.done()
    assert await cleaned(handler, {"id": "44"}, token=100) == CleanupResult.done(), "a row without a token goes, too"
    assert await database.rows() == {43: 50}
    assert {row["upload"] for row in await database.execute("SELECT upload FROM parts")} == {43}


async def test_s3_example_cleans_below_its_prefix(versioned: Bucket) -> None:
    shown = documented("blobs", "s3")
    await versioned.write("tmp/42.jpg")
    await versioned.write("job-7/1")
    shown["buckets"] = {versioned.name: shown["buckets"]["uploads"]}
    handler = create_handler({**shown, "endpoint_url": versioned.url, "credentials": CREDENTIALS}, "blobs")
    result = await cleaned(handler, {"key": "tmp/42.jpg"}, token=100)
    assert (result.verdict, result.error) == (Verdict.DONE, VERSIONS_REMAIN), "the example leaves a way to undo"
    assert await versioned.keys() == {"job-7/1"}
