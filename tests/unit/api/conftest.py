"""Fixtures of the API's tests."""

from collections.abc import AsyncIterator

import pytest

from garbagetruck.cluster.machine.records.levels import LEVEL_NEWEST
from tests.unit.api.stand import Stand, stand


@pytest.fixture
def feature_level() -> int:
    """The level of the cluster behind `api`. A test of an old level parametrizes it."""
    return LEVEL_NEWEST


@pytest.fixture
async def api(feature_level: int) -> AsyncIterator[Stand]:
    async with stand(level=feature_level) as built:
        yield built
