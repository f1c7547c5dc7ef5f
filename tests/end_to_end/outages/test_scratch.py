"""A block with `fallback` makes no call in either client, and the cluster still cleans up after a crash."""

import asyncio
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import garbagetruck
from garbagetruck.client.temporary import scratch_folders
from tests.cluster_fixtures.command_line import GARBAGETRUCK
from tests.end_to_end.apps import refuses
from tests.end_to_end.outages.support import calls, leased
from tests.integration.temporary.support import contents, goes, holders, mode_of, node_of
from tests.programs import program
from tests.support.waiting import until
from tests.unit.api.callers import token

long = pytest.mark.long


def scratch_file(app, folder, **options):
    """A file in the folder of an earlier `leased` block."""
    return app.temp_file(folder, fallback=True, grace=0, **options)


def test_block_makes_no_call_and_deletes_its_thing(app, proxy, folder):
    with leased(app, folder) as first:
        proxy.asked.clear()
        with scratch_file(app, folder, suffix=".jpg", mode=0o640) as file:
            app.use(file).leave()
            (first / "part").touch()
            assert (file.path.parent, file.path.suffix, mode_of(file)) == (first.path.parent, ".jpg", 0o640)
    shared = first.path.parent
    assert calls(proxy) == []
    assert (shared.parent, file.lease.resource, mode_of(shared)) == (folder, str(shared), 0o711)
    assert contents(shared) == []


def test_i4_nothing_stays_after_a_kill(app, folder):
    work = leased(app, folder, ttl=2)
    (work / "part").touch()
    app.process.kill()
    goes(work.path.parent)


def test_i20_prefix_takes_a_scratch_folder_with_its_marker(app, folder, monkeypatch):
    work = leased(app, folder)
    monkeypatch.setenv("GARBAGETRUCK_TOKEN", token("admin"))
    erase = [*GARBAGETRUCK, "erase", "--prefix", f"{folder}/", "--dry-run"]
    said = subprocess.run(erase, capture_output=True, text=True, check=False)
    assert (said.returncode, "by hand" in said.stderr) == (0, False), said.stderr
    assert work.path.parent.name in said.stdout + said.stderr


def test_i1_other_program_is_refused(app, admin, folder):
    with leased(app, folder) as work:
        for path in (work.path, work / "part"):
            with pytest.raises(garbagetruck.InvalidArgument, match="private to another process"), admin.use(path):
                pass


def test_i17_folder_itself_and_deleted_things_cannot_be_used(app, admin, folder):
    with leased(app, folder) as work:
        with scratch_file(app, folder) as file:
            pass
        refuses("INVALID_ARGUMENT.*is a scratch folder", app.use, work.path.parent)
        refuses("GONE", app.use, file.path)
        with pytest.raises(garbagetruck.InvalidArgument, match="is a scratch folder"), admin.use(work.path.parent):
            pass
        with pytest.raises(garbagetruck.Gone), admin.use(file.path):
            pass


def test_own_file_beside_a_thing_can_be_saved(app, folder):
    with leased(app, folder), scratch_file(app, folder, suffix=".wav") as file:
        (converted := file.path.with_suffix(".mp3")).write_text("sound")
        with app.use(converted, grace=0) as result:
            refuses("TARGET_OVERLAPS", result.keep_as, file.path.with_suffix(".ogg"))
            result.keep_as(folder / "result")
    assert (folder / "result").read_text() == "sound"


def test_i1_node_cannot_release_the_shared_lease(variables, node_project):
    source = """
    const { tempFile } = await import("garbagetruck-cluster");
    const release = (file) => file.lease?.release().then(() => "released", (error) => error.message);
    let said;
    while (!said) said = await tempFile({ fallback: true }, release);
    console.log(said);
    """
    command = [program("node"), "--input-type=module", "--eval", source]
    assert "other blocks share" in subprocess.check_output(command, cwd=node_project, text=True)


def test_folder_is_released_at_the_exit(app, admin, folder):
    work = leased(app, folder, ttl=600)
    work.leave()
    app.process.rest()
    assert holders(admin, work.path.parent) == []


@long
def test_folder_is_released_when_it_is_unused(app, folder):
    work = leased(app, folder, ttl=600)
    work.leave()
    goes(work.path.parent)


def test_i4_removed_folder_is_not_made_again(app, folder):
    with leased(app, folder) as first:
        pass
    shutil.rmtree(first.path.parent)
    with leased(app, folder) as second:
        assert second.path.parent != first.path.parent
    assert not first.path.parent.exists()


def test_keep_as_renames_and_the_result_outlives_the_folder(app, folder):
    with leased(app, folder), scratch_file(app, folder) as file:
        inode = file.path.stat().st_ino
        refuses("TARGET_OVERLAPS", file.keep_as, file.path.with_name("beside"))
        file.keep_as(folder / "result")
    app.process.rest()
    goes(file.path.parent)
    assert (folder / "result").stat().st_ino == inode


@long
def test_it_is_a_plain_block_where_folders_are_refused(new_app, variables, tmp_path, monkeypatch):
    root = tmp_path.resolve() / "up/files"
    with node_of(tmp_path, monkeypatch, "[handlers.file]\ndirectories = false\n"), new_app() as app:

        def has_own_lease():
            with scratch_file(app, root) as file:
                return file.lease and (file.lease.resource, file.path.parent) == (str(file), root)

        until(has_own_lease)
        until(has_own_lease)
        until(lambda: contents(root) == [])


# -- Only in Python ----------------------------------------------------------------------------------------------------


@pytest.fixture
def patient(monkeypatch):
    monkeypatch.setattr("garbagetruck.client.connection.outage.BRIEF_WAIT_S", 30)


def test_i15_long_block_pins_only_its_own_folder(admin, folder, patient, monkeypatch):
    monkeypatch.setattr(scratch_folders, "AGE_S_MAX", 0)
    with admin.temp_file(folder, fallback=True, grace=0) as slow:
        quick = []
        for _ in range(3):
            with admin.temp_file(folder, fallback=True, grace=0) as file:
                quick.append(file.path.parent)
        goes(*quick[:2])
        assert slow.path.exists()
        assert holders(admin, slow.path.parent)
    goes(slow.path.parent)


def test_i1_shared_lease_cannot_be_released(admin, folder, patient):
    with admin.temp_file(folder, fallback=True) as file:
        for keep_resource in (False, True):
            with pytest.raises(garbagetruck.InvalidArgument, match="other blocks share"):
                admin.release(file.lease.id, keep_resource=keep_resource)


def test_only_so_many_folders_are_current(admin, folder, patient, monkeypatch):
    monkeypatch.setattr(scratch_folders, "UNUSED_S", 600)
    made = []
    for number in range(scratch_folders.CURRENT_MAX + 1):
        with admin.temp_file(folder, fallback=True, grace=0, labels={"job": str(number)}) as file:
            made.append(file.path.parent)
    goes(made[0])
    assert all(each.exists() for each in made[1:])


async def test_blocks_that_begin_together_share_a_folder(variables, folder, patient):
    async def job(truck):
        async with truck.temp_file(folder, fallback=True) as file:
            return file.path.parent

    async with garbagetruck.connect() as truck:
        assert len(set(await asyncio.gather(*(job(truck) for _ in range(50))))) == 1


FORKS = """
import os, garbagetruck
from garbagetruck.client.connection import outage
outage.BRIEF_WAIT_S = 30

def make():
    with garbagetruck.temp_file(fallback=True, ttl=600) as file:
        return file.lease.resource

before = make()
if os.fork() == 0:
    os._exit(make() == before)
assert os.wait()[1] == 0
with garbagetruck.connect_sync() as truck:
    assert not list(truck.list_leases(resource=before))
"""


def test_folder_is_released_before_a_fork(python):
    python(FORKS)


FORKS_WHILE_CONNECTED = """
import os, garbagetruck
from garbagetruck.client.connection import outage
outage.BRIEF_WAIT_S = 30

with garbagetruck.connect_sync() as truck:
    with truck.temp_file(fallback=True):
        pass
    if os.fork() == 0:
        try:
            truck.temp_file(fallback=True).__enter__()
        except RuntimeError:
            os._exit(0)
        os._exit(1)
    assert os.wait()[1] == 0
"""


def test_i1_forked_child_is_refused_its_parents_folder(python):
    python(FORKS_WHILE_CONNECTED)


DAEMON = """
import os, sys, garbagetruck
from garbagetruck.client.connection import outage
outage.BRIEF_WAIT_S = 30

with garbagetruck.temp_dir(fallback=True, grace=0) as work:
    if os.fork():
        print(work, flush=True)
        sys.exit()
    sys.stdin.read()
    os._exit(0)
"""


def test_i18_daemon_keeps_the_folder_of_its_parents_block(variables, admin):
    command = [sys.executable, "-c", DAEMON]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as parent:
        work = Path(parent.stdout.readline().strip())
        assert parent.wait() == 0
        until(lambda: "lock" in str(admin.resources.explain(str(work.parent)).obstacles))
        assert work.exists()
    goes(work.parent)


WRITING_CHILD = """
import subprocess, sys, garbagetruck
from garbagetruck.client.connection import outage
outage.BRIEF_WAIT_S = 30

with garbagetruck.temp_dir(fallback=True, ttl=2, grace=0) as work:
    writer = 'while [ ! -e "$1" ]; do date >> log || exit; sleep 0.1; done'
    subprocess.Popen(["sh", "-c", writer, "-", sys.argv[1]], cwd=work, stdout=subprocess.DEVNULL)
    print(work, flush=True)
    input()
"""


@long
def test_i18_child_that_still_writes_is_waited_for(variables, tmp_path, monkeypatch):
    stop = tmp_path / "stop"
    command = [sys.executable, "-c", WRITING_CHILD, stop]
    with node_of(tmp_path, monkeypatch) as truck:  # the shared node waits for nobody
        try:
            with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as parent:
                work = Path(parent.stdout.readline().strip())
                parent.kill()
            until(lambda: "still writes" in str(truck.resources.explain(str(work.parent))))
            assert (work / "log").exists()
        finally:
            stop.touch()
        goes(work.parent)
