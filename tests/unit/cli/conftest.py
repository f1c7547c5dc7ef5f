"""Keeps the tests away from a cluster that may be running at the default endpoints."""

import pytest

from tests.unit.api.stand import stand


@pytest.fixture(autouse=True)
def _unreachable_by_default(monkeypatch, closed_port):
    monkeypatch.setenv("GARBAGETRUCK_ENDPOINTS", f"127.0.0.1:{closed_port}")
    monkeypatch.setenv("GARBAGETRUCK_TIMEOUT", "30s")  # the machine may be busy


@pytest.fixture
async def api():
    async with stand() as built:
        yield built
