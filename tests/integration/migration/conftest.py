"""One server for these tests, and a migrated database for each."""

import pytest

from tests.support.references import application_database, postgres_server


@pytest.fixture(scope="package")
def server():
    with postgres_server() as server:
        yield server


@pytest.fixture
async def database(server):
    async with application_database(server) as database:
        yield database
