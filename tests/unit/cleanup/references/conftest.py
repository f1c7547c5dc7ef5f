"""A place in a folder, its rows, and a leader that knows them."""

import pytest

from tests.unit.cleanup.references.stage import MemoryRows, RowsHandler, declare, register, register_files, staged


@pytest.fixture
def photos(tmp_path):
    """The place, whose values begin with `photos/`."""
    return tmp_path / "media" / "photos"


@pytest.fixture
def rows(photos):
    return MemoryRows(declare(photos))


@pytest.fixture
async def stage(tmp_path, rows):
    files = register_files(tmp_path, remove_empty_folders=True)
    async with staged(files, register("app", RowsHandler(rows))) as stage:
        rows.calls.clear()
        yield stage
