"""Runs docs/patterns.md against a node with the page's handlers, a service and PostgreSQL."""

import asyncio
import os

from tests.cluster_fixtures import pages
from tests.cluster_fixtures.local import lay_out_one_node
from tests.integration.cleanup.http_service import Service
from tests.integration.cleanup.manual import ROOT, blocks
from tests.support.node_process import node
from tests.support.waiting import eventually

PAGE = ROOT / "docs/patterns.md"


async def test_each_pattern_deletes_and_keeps_what_its_page_says(tmp_path, database):
    workspaces, data = tmp_path / "ci", tmp_path / "garbagetruck-data"
    workspaces.mkdir()
    for statement in (*blocks(PAGE, "sql"), "CREATE SCHEMA test_817", "CREATE SCHEMA test_818"):
        await database.execute(statement)
    secrets = {"TESTS_DSN": f"{database.dsn()}&search_path={database.schema}", "DEPLOYER_SECRET": "s" * 32}

    async def only_the_other_schema_is_left():
        rows = await database.execute("SELECT nspname FROM pg_namespace WHERE nspname LIKE 'test_81_'")
        return [name for (name,) in rows] == ["test_818"]

    async with Service().served() as deployer:
        replace = {
            "/srv/ci": str(workspaces),
            "https://deployer.internal": deployer.url,
            "10.1.0.0/16": "127.0.0.1",
            'kind = "sql"': f'kind = "sql"\npassword_file = "{database.server.password_file}"',
            "make test": "echo passed",
            "--grace 10s": "",
        }
        handlers = "".join(blocks(PAGE, "toml"))
        for shown, ours in replace.items():
            handlers = handlers.replace(shown, ours)
        (tmp_path / "handlers.toml").write_text(handlers)
        planned = lay_out_one_node(data, tmp_path / "handlers.toml")
        reader = pages.Reader(tmp_path, planned.api, replace)
        with node(planned.config, os.environ | secrets):
            await asyncio.to_thread(reader.run, *(each for block in pages.blocks(PAGE) for each in block.commands))
            assert (workspaces / "817/log").read_text() == "passed\n"
            await asyncio.to_thread(
                reader.run,
                "garbagetruck lease release --holder ann --own",
                "garbagetruck cleanup now jobs/817 --reason debugged --yes",
            )
            await eventually(lambda: deployer.requests and not (workspaces / "817").exists())
            await eventually(only_the_other_schema_is_left)
    assert {(each.method, each.path) for each in deployer.requests} == {("DELETE", "/previews/pr-17")}
    assert (data / "files/42.jpg").exists()
