"""A place in a folder, its rows, and a leader that knows them."""

import pytest

from tests.unit.cleanup.references.stage import Database, declaring, register_files, staged, upload


@pytest.fixture
def photos(tmp_path):
    """The place."""
    (tmp_path / "media" / "photos").mkdir(parents=True)
    return tmp_path / "media" / "photos"


@pytest.fixture
def rows():
    return Database()


@pytest.fixture
async def stage(tmp_path, rows, photos):
    async with staged(register_files(tmp_path, remove_empty_folders=True), declaring(photos, rows)) as stage:
        yield stage


@pytest.fixture
async def dropped(stage, rows, photos):
    """A file with a long name that a survey has seen named, and whose row has gone since."""
    (file,) = await upload(stage, rows, photos)
    rows.keys.clear()
    return file
