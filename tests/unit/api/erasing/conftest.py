"""Fixtures of the tests of erasures."""

import pytest

from tests.unit.api.erasing.site import served


@pytest.fixture
async def site(tmp_path):
    async with served(tmp_path.resolve() / "root") as built:
        yield built
