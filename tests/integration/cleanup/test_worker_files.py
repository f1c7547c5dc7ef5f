"""What a worker takes from the `file` handler: sizes, a floor of free space, and erasures."""

import os

import pytest
import structlog
from typer.testing import CliRunner

from garbagetruck.cli.app import app
from garbagetruck.cli.processes.worker_files import LeftoverTrash, postpone_if_in_use, start_file_cleaner
from garbagetruck.client import Task
from garbagetruck.cluster.handlers.file.remnants import Label
from garbagetruck.cluster.handlers.file.walk import closing, is_folder_identity
from garbagetruck.cluster.handlers.file.worker_root import HostRoot
from garbagetruck.cluster.handlers.interface import NOT_OBSERVED
from garbagetruck.v1 import worker_pb2
from tests.support.trash import in_trash, throw_away, write


@pytest.mark.parametrize("trash_ms", [0, 60_000])
async def test_a_worker_tells_the_size(tmp_path, monkeypatch, trash_ms):
    monkeypatch.setattr(structlog, "configure", lambda **_settings: None)
    (host := HostRoot(str(tmp_path), "scratch")).open()
    write(tmp_path, "42", "12345")
    task = Task(path="42", idempotency_key="0" * 32, clock=lambda: 30.0)
    async with start_file_cleaner(host, "scratch", trash_ms) as cleaner:
        task.identity = await cleaner.observe(task)
        await cleaner.clean(task)
    assert (task.identity.size_bytes, task.sizes) == (5, [5])


@pytest.mark.parametrize("flags", [["--free-space-min", "5%"], ["--free-space-min", "5", "--trash", "7d"]])
def test_a_floor_needs_a_unit_and_a_trash(tmp_path, flags):
    ran = CliRunner().invoke(app, ["worker", "scratch", "--root", str(tmp_path), *flags])
    assert (ran.exit_code, "--free-space-min" in ran.stderr, list(tmp_path.iterdir())) == (2, True, [])


# -- Erasures ----------------------------------------------------------------------------------------------------------


def erasing(path, namespace="default"):
    key = "e" * 32
    return Task(
        path=path,
        namespace=namespace,
        idempotency_key=key,
        fencing_token=9,
        clock=lambda: 30.0,
        erase=True,
        is_final=True,
    )


@pytest.mark.parametrize("later_trash_ms", [0, 60_000])
async def test_i20_a_worker_purges_earlier_copies(tmp_path, monkeypatch, later_trash_ms):
    async def run(cleaner, task):
        task.identity = await cleaner.observe(task)
        await cleaner.clean(task)
        return task.answer

    monkeypatch.setattr(structlog, "configure", lambda **_settings: None)
    (host := HostRoot(str(tmp_path), "scratch")).open()
    async with start_file_cleaner(host, "scratch", 60_000) as cleaner:
        for number, path in enumerate(["42", "42", "43"]):
            write(tmp_path, path)
            await run(
                cleaner, Task(path=path, namespace="default", idempotency_key=f"{number:032x}", clock=lambda: 30.0)
            )
    async with start_file_cleaner(host, "scratch", later_trash_ms) as cleaner:
        assert (await run(cleaner, erasing("42", "other"))).outcome == worker_pb2.TASK_OUTCOME_FAILED
        assert await run(cleaner, erasing("42")) is None
        assert (await run(cleaner, erasing("42"))).outcome == worker_pb2.TASK_OUTCOME_ALREADY_GONE
    assert in_trash(tmp_path) == ["43"]


@pytest.mark.parametrize(
    ("command", "outcome", "left"),
    [
        (lambda _: None, None, []),
        (Task.already_gone, None, []),
        (lambda task: task.failed("no"), worker_pb2.TASK_OUTCOME_FAILED, ["42"]),
    ],
    ids=["deleted", "already-gone", "failed"],
)
async def test_i20_a_worker_with_a_command_purges_a_trash_from_before(tmp_path, command, outcome, left):
    async def run_command(task):
        command(task)

    await throw_away(tmp_path, "42")
    cleaner = LeftoverTrash(HostRoot(str(tmp_path), "scratch"), run_command)
    await cleaner.clean(Task(path="42", namespace="default", clock=lambda: 30.0, erase=True))
    assert in_trash(tmp_path) == ["42"], "only an erasure purges"
    await cleaner.clean(task := erasing("42"))
    assert (task.answer and task.answer.outcome, in_trash(tmp_path)) == (outcome, left)


def test_a_worker_with_a_command_shows_a_folder_to_an_erasure(tmp_path):
    write(tmp_path, "folder/file")
    host = HostRoot(str(tmp_path), "scratch")
    assert is_folder_identity(postpone_if_in_use(host, erasing("folder")))
    for task in (Task(path="folder"), erasing("folder/file"), erasing("no file")):
        assert postpone_if_in_use(host, task) == NOT_OBSERVED


async def succeed(_task):
    """A command that exits with 0, and deletes nothing."""


@pytest.mark.parametrize("has_command", [False, True])
async def test_i1_a_worker_shows_a_folder_of_which_its_trash_has_only_parts(tmp_path, monkeypatch, has_command):
    monkeypatch.setattr(structlog, "configure", lambda **_settings: None)
    (host := HostRoot(str(tmp_path), "scratch")).open()
    for path in ("users/1/x", "job/early", "job/late", "now-a-file/x"):
        write(tmp_path, path)
    async with start_file_cleaner(host, "scratch", 60_000) as files:
        for number, path in enumerate(["users/1/x", "job/early", "job", "now-a-file/x"]):
            task = Task(path=path, namespace="default", idempotency_key=f"{number:032x}", clock=lambda: 30.0)
            task.identity = await files.observe(task)
            await files.clean(task)
        for folder in ("users/1", "users", "now-a-file"):
            (tmp_path / folder).rmdir()
        write(tmp_path, "now-a-file")
        cleaner = LeftoverTrash(host, succeed) if has_command else files
        for path, is_folder in {"users": True, "now-a-file": True, "users/1/x": False, "job": False}.items():
            assert is_folder_identity(await cleaner.observe(erasing(path))) == is_folder, path
        for path in ("job", "now-a-file"):  # The leader allows the second if it was leased.
            task = erasing(path)
            task.identity = await files.observe(task)
            await files.clean(task)
            assert task.answer is None
    assert in_trash(tmp_path) == ["users/1/x"]


@pytest.mark.parametrize("has_trash", [False, True])
async def test_i20_a_command_that_succeeds_has_not_found_a_misspelt_path(tmp_path, has_trash):
    async def remove(task):
        (tmp_path / task.path).unlink(missing_ok=True)

    if has_trash:
        await throw_away(tmp_path, "other")
    write(tmp_path, "42")
    cleaner = LeftoverTrash(HostRoot(str(tmp_path), "scratch"), remove)
    await cleaner.clean(misspelt := erasing("24"))
    await cleaner.clean(right := erasing("42"))
    assert (misspelt.answer.outcome, right.answer) == (worker_pb2.TASK_OUTCOME_ALREADY_GONE, None)


async def test_i20_a_worker_with_a_command_erases_a_remnant_from_before(tmp_path):
    label = Label.build(b"job", "a" * 32, "default")
    write(tmp_path, f"{label.tombstone.decode()}/secret")
    with closing(os.open(tmp_path, os.O_RDONLY)) as root:
        label.update(root)
    await LeftoverTrash(HostRoot(str(tmp_path), "scratch"), succeed).clean(task := erasing("job"))
    assert (task.answer, list(tmp_path.iterdir())) == (None, [])


@pytest.mark.parametrize("has_trash", [False, True])
async def test_i20_a_command_that_succeeds_and_leaves_the_file_has_not_erased_it(tmp_path, has_trash):
    if has_trash:
        await throw_away(tmp_path, "other")
    write(tmp_path, "42")
    await LeftoverTrash(HostRoot(str(tmp_path), "scratch"), succeed).clean(task := erasing("42"))
    assert task.answer.outcome == worker_pb2.TASK_OUTCOME_FAILED
