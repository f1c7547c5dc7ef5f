"""One server for all of these tests, and a database of its own for each."""

import pytest

from tests.integration.rows.place import open_place
from tests.support.references import postgres_server


@pytest.fixture(scope="package")
def server():
    with postgres_server() as server:
        yield server


@pytest.fixture
async def place(server):
    async with open_place(server, rows_max=10, **{"except": ["defaults/"]}) as place:
        yield place
