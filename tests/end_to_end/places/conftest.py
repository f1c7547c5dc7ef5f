"""One PostgreSQL for the tests of a file. Each test has its own database and cluster."""

import pytest

from tests.support.references import postgres_server


@pytest.fixture(scope="module")
def server():
    with postgres_server() as running:
        yield running
