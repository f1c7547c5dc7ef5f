"""Runs the code blocks of docs/guides/client.md, in their order."""

import ast
import asyncio

import pytest

import garbagetruck
from tests.integration.cleanup.manual import ROOT, blocks

PAGE = ROOT / "docs/guides/client.md"


@pytest.mark.long
async def test_examples_clean_and_keep_as_documented(cluster, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    files = tmp_path / "garbagetruck-data/files"
    files.mkdir(parents=True)
    first, cleanups, keep, *others = blocks(PAGE, "python")

    async def left_after(*sources):
        for source in sources:
            if awaitable := eval(compile(source, PAGE, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names.copy()):
                await awaitable
        await cluster.advance_async("1d")
        return {each.name for each in files.glob("[!.]*")}

    cluster.handle("file", kind="file", roots=[str(files)])
    async with garbagetruck.connect(timeout=30) as truck, truck.session(ttl="1m") as session:
        names = {
            "truck": truck,
            "session": session,
            "write": lambda *paths: [(files / each).touch() for each in paths],
            "read": lambda path: (files / path).read_bytes(),
            "long_work": lambda: asyncio.sleep(0),
        }
        assert await left_after(first, cleanups, keep) == {"42.json", "42.jpg", "1.pdf"}
        assert await left_after(*others) == {"42.json", "42.jpg", "1.pdf"}
    assert cluster.cleaned == ["uploads/43", "drafts/7"]
