"""What the `file` handler lists below a folder in its trash and its remnants, and when it refuses to list (I20)."""

import errno
import os

import pytest

from garbagetruck.base.traces import Traces
from garbagetruck.cluster.handlers.file import trash_index
from garbagetruck.cluster.handlers.interface import ObservationError
from tests.integration.cleanup.calls import file_handler
from tests.integration.cleanup.test_file_erasure import erase, note_of, throw
from tests.integration.cleanup.test_file_remnants import leave_remnant
from tests.support.trash import trash_command, write

HERE = Traces(exists=True)
TRASHED = Traces(trash_copies=1)


@pytest.fixture
async def leader(tmp_path):
    async with file_handler(tmp_path, trash="7d", directories=True) as handler:
        yield handler


def list_user(handler):
    return handler.list_traces({"path": "users/17"}, "default", 100)


async def test_i20_copies_in_and_around_the_folder_are_listed_and_can_be_erased(tmp_path, leader):
    await throw(leader, tmp_path, "users", "17/around", "17/a", "170/a")
    await throw(leader, tmp_path, "users/17", "exact/x", "a")
    await throw(leader, tmp_path, "users/17")
    await throw(leader, tmp_path, "users/17/below", "x/y")
    await throw(leader, tmp_path, "users/17/a")
    write(tmp_path, "users/17/a")
    listed = await list_user(leader)
    assert listed == {
        "a": Traces(exists=True, trash_copies=3),
        "around": TRASHED,
        "exact/x": TRASHED,
        "below/x/y": TRASHED,
    }
    for path in listed:
        await erase(leader, f"users/17/{path}")
    assert await list_user(leader) == {}
    assert await leader.list_traces({"path": "users/170"}, "default", 100) == {"a": TRASHED}


async def test_copies_of_other_namespaces_are_listed_as_foreign(tmp_path, leader):
    await throw(leader, tmp_path, "users/17/a", namespace="other")
    assert await list_user(leader) == {"a": Traces(foreign_copies=1)}


async def test_file_that_is_restored_during_the_listing_is_listed(tmp_path, leader, monkeypatch):
    await throw(leader, tmp_path, "users/17/a")
    read = trash_index.TrashIndex.read

    def read_after_a_restore(index, run):
        trash_command(tmp_path, "restore", "users/17/a")
        return read(index, run)

    monkeypatch.setattr(trash_index.TrashIndex, "read", read_after_a_restore)
    assert await list_user(leader) == {"a": HERE}


async def test_no_link_is_followed(tmp_path, leader):
    write(tmp_path, "users/18/a")
    write(tmp_path, "users/17/b")
    (tmp_path / "users/17/link").symlink_to("../18")
    assert await list_user(leader) == {"b": HERE, "link": Traces(exists=True, is_link=True)}
    with pytest.raises(ObservationError, match="symbolic link"):
        await leader.list_traces({"path": "users/17/link"}, "default", 100)


async def test_i20_entry_with_a_damaged_note_refuses_the_listing(tmp_path, leader):
    note_of(tmp_path, await throw(leader, tmp_path, "elsewhere")).unlink()
    with pytest.raises(ObservationError, match="damaged"):
        await list_user(leader)


async def test_i20_unreadable_folder_refuses_the_listing(tmp_path, leader, monkeypatch):
    write(tmp_path, "users/17/closed/a")
    real_open = os.open

    def refuse(name, *arguments, **options):
        if name == "closed":
            raise PermissionError(errno.EACCES, "Permission denied")
        return real_open(name, *arguments, **options)

    monkeypatch.setattr(os, "open", refuse)
    with pytest.raises(ObservationError, match="users/17/closed/ cannot be listed: Permission denied"):
        await list_user(leader)


async def test_i20_remnant_is_listed_if_its_path_is_known_and_else_refuses_the_listing(tmp_path):
    async with file_handler(tmp_path, directories=True) as handler:
        await leave_remnant(handler, tmp_path, "users/17", "a", "s/b")
        assert await list_user(handler) == {"a": TRASHED, "s/b": TRASHED}
        await leave_remnant(handler, tmp_path, "users/17/c")
        with pytest.raises(ObservationError, match=r"has not finished deleting .*users/17/\.garbagetruck-"):
            await list_user(handler)
