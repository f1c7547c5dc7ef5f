"""The examples and columns in docs/operations/history.md, which read the history without GarbageTruck."""

import asyncio
import json
import re
import secrets
import shlex
import subprocess

from tests import programs
from tests.architecture.checkout import ROOT
from tests.contract.storage.rigs import DirectoryRig, PostgresRig
from tests.contract.storage.samples import FIRST, ended, record

ROWS = [ended("invoices/1", labels={"user": "42"}), ended("invoices/2", 1, labels={"user": "7"}), ended("other", 2)]


def section(heading):
    return (
        (ROOT / "docs/operations/history.md").read_text(encoding="utf-8").split(f"## {heading}\n")[1].split("\n## ")[0]
    )


def example(heading):
    return re.search(r"```\w*\n(.*?)```", section(heading), re.DOTALL)[1]


async def fill(rig):
    async with rig.open() as storage:
        await storage.incarnations.reserve(FIRST, by="n1")
        await record(storage, *ROWS)


async def test_the_table_is_as_documented(server):
    rig = PostgresRig(server, schema=f"page_{secrets.token_hex(4)}")
    await fill(rig)
    (row,) = await rig.execute(example("In PostgreSQL").replace("garbagetruck.", f"{rig.schema}."))
    assert (row["resource"], row["ended_at"].isoformat()) == ("invoices/1", "2026-03-14T12:00:00+00:00")
    first_cells = "".join(re.findall(r"^\| (`.*?) \|", section("In PostgreSQL"), re.MULTILINE))
    (row,) = await rig.execute("SELECT * FROM history LIMIT 1")
    assert set(re.findall(r"`(\w+)`", first_cells)) == set(row.keys()) - {"number", "plain_target"}


async def test_jq_reads_the_folder(tmp_path, executor):
    jq = shlex.quote(str(programs.program("jq")))
    await fill(DirectoryRig(tmp_path, executor))
    command = ["sh", "-c", example("In a folder").replace("jq", jq, 1)]
    printed = await asyncio.to_thread(subprocess.check_output, command, cwd=tmp_path / "cluster-c-1")
    assert json.loads(printed) == ["2026-03-14T12:00:00Z", "invoices/1", "deleted"]
