"""The console shows the disk and the memory of every member in figures."""

import re

import aiohttp

from tests.support.waiting import eventually

CELLS = (r"[0-9.]+ .iB free</td>", r"MiB of [0-9.]+ .iB</td>")


async def test_page_shows_disk_and_memory_per_member(shared):
    async def shows_all():
        async with http.get("/cluster") as response:
            page = await response.text()
        return [len(re.findall(each, page)) for each in CELLS] == [3, 3]

    async with aiohttp.ClientSession(f"http://{shared.nodes['n1'].http}") as http:
        await eventually(shows_all)
