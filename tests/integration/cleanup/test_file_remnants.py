"""An erasure finds and deletes what a cleanup that was given up has left of a path (I20)."""

import contextlib
import errno
import itertools
import os
from dataclasses import replace

import pytest

from garbagetruck.base.traces import Traces
from garbagetruck.cluster.handlers.interface import ObservationError, Verdict
from tests.integration.cleanup.calls import call_of, file_handler
from tests.support.trash import write

_NUMBERS = itertools.count(1_000)


@pytest.fixture
async def leader(tmp_path):
    async with file_handler(tmp_path, directories=True) as handler:
        yield handler


@contextlib.contextmanager
def immutable_files():
    """Refuse to delete any file that has content."""
    unlink = os.unlink

    def refuse(name, *, dir_fd):
        if os.stat(name, dir_fd=dir_fd).st_size:
            raise PermissionError(errno.EPERM, os.strerror(errno.EPERM))
        unlink(name, dir_fd=dir_fd)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "unlink", refuse)
        yield


async def call_for(handler, path, **changes):
    """A call for a new generation."""
    number = next(_NUMBERS)
    identity = await handler.observe({"path": path})
    return replace(call_of(handler, {"path": path}, identity=identity, token=number, generation=number), **changes)


async def erase(handler, path):
    return await handler.clean(await call_for(handler, path, erase=True, is_final=True))


async def leave_remnant(handler, root, path, *inside, **changes):
    """Write a file, or a folder with the files `inside`, and let its cleanup fail after the rename."""
    for each in [f"{path}/{name}" for name in inside] or [path]:
        write(root, each, f"secret {each}")
    call = await call_for(handler, path, **changes)
    with immutable_files():
        assert "what is left is at" in (await handler.clean(call)).error
    return call


def find(handler, path):
    return handler.find_traces({"path": path}, "default")


def readable(root):
    texts = (each.read_bytes() for each in root.rglob("*") if each.is_file())
    return sorted(each.removeprefix(b"secret ").decode() for each in texts if each.startswith(b"secret "))


@pytest.mark.parametrize("inside", [(), ("a", "s/b")], ids=["file", "folder"])
async def test_i20_the_remnants_of_all_generations_go_and_those_of_neighbours_stay(tmp_path, leader, inside):
    await leave_remnant(leader, tmp_path, "d/other")
    others = sorted((tmp_path / "d").iterdir())
    await leave_remnant(leader, tmp_path, "d/x", *inside)
    await leave_remnant(leader, tmp_path, "d/x", *inside, erase=True, is_final=True)
    assert await find(leader, "d/x") == Traces(trash_copies=2, has_trashed_file=True)
    assert (await erase(leader, "d/x")).verdict is Verdict.DONE
    assert (readable(tmp_path), sorted((tmp_path / "d").iterdir())) == (["d/other"], others)
    assert await find(leader, "d/x") == Traces()
    assert (await erase(leader, "d/x")).verdict is Verdict.ALREADY_GONE


async def test_i20_a_path_within_remnants_goes_and_the_rest_stays(tmp_path, leader):
    await leave_remnant(leader, tmp_path, "x/s", "b", "c")
    await leave_remnant(leader, tmp_path, "x", "a", "s/b")
    assert (await find(leader, "x/s/b"), await find(leader, "x/s/misspelt")) == (
        Traces(trash_copies=2, has_trashed_file=True),
        Traces(),
    )
    assert (await erase(leader, "x/s/b")).verdict is Verdict.DONE
    assert readable(tmp_path) == ["x/a", "x/s/c"]


async def test_i20_a_remnant_in_a_trashed_folder_goes(tmp_path, leader):
    await leave_remnant(leader, tmp_path, "d/x", "a")
    write(tmp_path, "d/y", "secret d/y")
    async with file_handler(tmp_path, directories=True, trash="7d") as trashing:
        assert (await trashing.clean(await call_for(trashing, "d"))).trash_until_s
    assert await find(leader, "d/x") == Traces(trash_copies=1)
    assert (await erase(leader, "d/x")).verdict is Verdict.DONE
    assert readable(tmp_path) == ["d/y"]


async def test_i20_a_remnant_that_cannot_be_deleted_is_no_success(tmp_path, leader):
    call = await leave_remnant(leader, tmp_path, "x", "a")
    with immutable_files():
        result = await erase(leader, "x")
    assert (result.verdict, result.untouched) == (Verdict.FAILED, True)
    assert f"a copy is left at {tmp_path}/.garbagetruck-{call.idempotency_key}" in result.error


async def test_i20_a_remnant_of_another_namespace_stays_and_is_no_success(tmp_path, leader):
    await leave_remnant(leader, tmp_path, "x", "a", namespace="other")
    assert await find(leader, "x") == Traces(foreign_copies=1)
    result = await erase(leader, "x")
    assert (result.verdict, "another namespace" in result.error) == (Verdict.FAILED, True)
    assert readable(tmp_path) == ["x/a"]


async def test_i5_a_late_erasure_deletes_no_remnant(tmp_path, leader):
    await leave_remnant(leader, tmp_path, "x", "a")
    late = await call_for(leader, "x", erase=True, is_final=True, still_leading=lambda: False)
    assert ((await leader.clean(late)).verdict, readable(tmp_path)) == (Verdict.FAILED, ["x/a"])


@pytest.mark.parametrize("inside", [(), ("a",)], ids=["file", "folder"])
async def test_a_retry_that_succeeds_leaves_no_label(tmp_path, leader, inside):
    call = await leave_remnant(leader, tmp_path, "d/x", *inside)
    assert (await leader.clean(replace(call, identity="", attempt=2))).verdict is Verdict.DONE
    assert list((tmp_path / "d").iterdir()) == []


async def test_i20_remnant_is_listed_if_its_path_is_known_and_else_refuses_the_listing(tmp_path, leader):
    await leave_remnant(leader, tmp_path, "d", "a", "s/b")
    assert await leader.list_traces({"path": "d"}, "default", 9) == dict.fromkeys(("a", "s/b"), Traces(trash_copies=1))
    await leave_remnant(leader, tmp_path, "d/c")
    with pytest.raises(ObservationError, match=r"has not finished deleting .*/d/\.garbagetruck-"):
        await leader.list_traces({"path": "d"}, "default", 9)
