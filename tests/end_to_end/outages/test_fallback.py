"""With `fallback`, blocks in both clients and under `run` do not need the cluster."""

import os
import re
import socket
import subprocess
import time
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

import garbagetruck
from tests.architecture.checkout import ROOT
from tests.cluster_fixtures.command_line import GARBAGETRUCK
from tests.end_to_end.apps import refuses
from tests.end_to_end.outages.support import calls, leased
from tests.integration.temporary.support import contents, goes, holders, mode_of
from tests.programs import program
from tests.support.users import needs_root
from tests.support.waiting import until
from tests.unit.api.callers import token

long = pytest.mark.long
PRIVATE = "INVALID_ARGUMENT.*private to"
WAIT_S_MAX = 8
"""Less than the timeout of a call, which a block that does not fall back would sit out."""


def seconds_of(call):
    began_s = time.monotonic()
    call()
    return time.monotonic() - began_s


def test_it_acts_as_tempfile_and_warns_once_for_each_outage(app, proxy, system_folder, folder):
    def count_warnings():
        return sum("falls back" in each for each in app.warnings)

    for _ in range(2):
        earlier_warnings = count_warnings()  # on a busy machine, `leased` adds some
        proxy.fault = "outage"
        with app.temp_dir(folder, fallback=True) as work:
            proxy.asked.clear()
            with app.temp_file(fallback=True, prefix="a-", suffix=".b", mode=0o640) as file:
                assert contents(system_folder) == [file.path, work.path]
                assert file.path.match("a-*.b")
                assert (mode_of(work), mode_of(file), work.lease) == (0o700, 0o640, None)
            (work / "part").write_text("x")
            app.use(work / "part").leave()
        assert calls(proxy) == []
        assert contents(system_folder) == contents(folder) == []
        assert count_warnings() == earlier_warnings + 1
        proxy.fault = ""
        leased(app).leave()


@long
def test_only_the_first_block_waits_and_the_program_ends_at_once(app, proxy, folder):
    leased(app).leave()
    proxy.fault = "silence"
    first_s, *later_s = (seconds_of(lambda: app.temp_dir(folder, fallback=True).leave()) for _ in range(4))
    assert min(later_s) < 0.8 < first_s < WAIT_S_MAX
    assert seconds_of(app.process.rest) < WAIT_S_MAX


@long
def test_outage_within_the_block_shows_no_error_and_no_long_wait(app, proxy, admin):
    first = leased(app)
    second = leased(app)
    proxy.fault = "silence"
    assert seconds_of(lambda: (first.leave(), app.use(second / "part").leave(), second.leave())) < WAIT_S_MAX
    assert contents(first.path.parent) == []
    assert holders(admin, first.path.parent)
    proxy.fault = ""
    goes(first.path.parent)


@long
def test_i13_scratch_that_was_cleaned_under_its_block_is_reported(app, proxy, admin):
    work = leased(app, ttl=3)
    proxy.fault = "cut"
    proxy.reconnect()
    app.temp_dir(fallback=True).leave()
    until(lambda: not holders(admin, work.path.parent))
    with suppress(garbagetruck.Refused):  # in Node.js it has no lock, and may be gone by now
        admin.cleanups.now(str(work.path.parent), reason="despite its lock")
    goes(work)
    proxy.fault = ""
    refuses("lost", work.leave)


@long
def test_sockets_to_a_frozen_node_do_not_pile_up(app, monkeypatch):
    def open_ports():
        return {each.laddr.port for each in psutil.Process(app.process.pid).net_connections()}

    with socket.create_server(("127.0.0.1", 0), backlog=1_000) as frozen:
        monkeypatch.setenv("GARBAGETRUCK_ENDPOINTS", f"127.0.0.1:{frozen.getsockname()[1]}")
        app.temp_dir(fallback=True).leave()
        until(lambda: len(open_ports()) > 3, period_s=0.2)
        earlier = open_ports()
        until(lambda: earlier.isdisjoint(open_ports()), period_s=0.2)


@long
def test_refusal_still_raises(app, proxy, system_folder, monkeypatch):
    leased(app).leave()
    refuses("lies in no root", app.temp_dir, system_folder, fallback=True)
    refuses("fallback", app.temp_dir, fallback="no")
    proxy.outage_reason = "HANDLER_DISABLED"
    proxy.retry_after_s = 1
    proxy.fault = "outage"
    refuses("HANDLER_DISABLED", app.temp_dir, fallback=True)
    proxy.fault = ""
    monkeypatch.setenv("GARBAGETRUCK_TOKEN", token("nobody"))
    refuses("UNAUTHENTICATED", app.temp_dir, fallback=True)
    assert contents(system_folder) == []


@pytest.mark.parametrize("fault", [pytest.param("", marks=long), "outage"])
def test_i17_it_is_private_whether_or_not_the_cluster_answers(fault, app, proxy, folder, tmp_path):
    proxy.fault = fault
    refuses(PRIVATE, app.temp_file, "s3://media/tmp/", fallback=True)
    with app.temp_dir(fallback=True) if fault else leased(app) as work:
        (work / "part").write_text("result")
        (tmp_path / "link").symlink_to(work / "part")
        refuses(PRIVATE, work.keep_as, folder / "whole")
        with app.use(tmp_path / "link") as part:
            for each in (work, part):
                refuses(PRIVATE, each.keep)
                refuses(PRIVATE, each.hand_over, "1h")
            refuses(PRIVATE, part.keep_as, tmp_path / "outside")
            proxy.fault = ""
            part.keep_as(folder / "result")
        with app.temp_file() as other:
            refuses("TARGET_OVERLAPS", other.keep_as, work / "doomed")
    goes(work)
    assert (folder / "result").read_text() == "result"


def test_i15_scratch_stays_until_its_last_use_has_ended(app, proxy, admin):
    in_root = leased(app)
    proxy.fault = "outage"
    local = app.temp_dir(fallback=True, ttl=20)  # other terms need another folder
    with app.use(in_root / "part"), app.use(local / "part"):
        in_root.leave()
        local.leave()
        proxy.fault = ""
        with leased(app) as later:
            pass
        goes(later)
        assert holders(admin, in_root.path.parent)
        assert in_root.path.exists()
        assert local.path.exists()
        with pytest.raises(garbagetruck.InvalidArgument), admin.use(local.path):  # I17: it is not called permanent
            pass
    assert not local.path.exists()
    goes(in_root)


def test_i1_other_program_is_refused_if_tmpdir_is_a_leased_folder(new_app, proxy, admin, monkeypatch):
    """That is so under `run`. A lease on the outer folder would not protect the fallback thing."""
    with admin.temp_dir() as outer:
        monkeypatch.setenv("TMPDIR", str(outer))
        with new_app() as owner, new_app() as other:
            proxy.fault = "outage"
            with owner.temp_dir(fallback=True) as work:
                proxy.fault = ""
                assert work.path.parent == outer.path
                owner.use(work / "part").leave()
                refuses("INVALID_ARGUMENT.*private to another process", other.use, work / "part")
            assert os.listdir(outer) == []  # noqa: PTH208 - it is no Path


def test_i1_use_does_not_rely_on_the_lease_of_another_client(app, proxy, monkeypatch):
    """The program may close that client at any time."""
    with leased(app) as work:
        monkeypatch.setenv("GARBAGETRUCK_TOKEN", token("admin"))
        with app.use(work / "part") as part:
            refuses(PRIVATE, part.hand_over, "1h")
        proxy.fault = "outage"
        refuses("NO_LEADER", app.use, work / "part")


@long
def test_open_block_is_deleted_at_the_end_of_the_program(app, proxy, system_folder):
    proxy.fault = "outage"
    (app.temp_dir(fallback=True) / "part").touch()
    app.process.rest()
    assert contents(system_folder) == []


@needs_root
def test_i1_deleting_spares_what_is_linked_or_mounted(new_app, proxy, tmp_path):
    precious = tmp_path / "precious"
    precious.mkdir()
    (precious / "file").touch()
    precious.chmod(0o555)
    proxy.fault = "outage"
    like_a_user = (program("setpriv"), "--bounding-set=-dac_override")
    with new_app(program("unshare"), "--mount", "--propagation", "private", *like_a_user) as app:
        with app.temp_dir(fallback=True) as work:
            read_only = work / os.fsdecode(b"no UTF-8: \xff")
            read_only.mkdir()
            (read_only / "link").symlink_to(precious)
            read_only.chmod(0o500)
        assert not work.path.exists()
        with app.temp_dir(fallback=True) as work:
            (work / "mounted").mkdir()
            mount = ["mount", "--bind", precious, work / "mounted"]
            subprocess.run([program("nsenter"), f"--target={app.process.pid}", "--mount", *mount], check=True)
        assert "something is mounted" in app.warnings[-1]
    assert (precious / "file").exists()
    assert mode_of(precious) == 0o555


# -- Only in Python ----------------------------------------------------------------------------------------------------

UNUSUAL_ENDS = """
import asyncio, os, sys, threading, garbagetruck

with garbagetruck.temp_dir(fallback=True) as work:
    if os.fork() == 0:
        sys.exit()
    os.wait()
    assert work.path.exists()

async def job(entered):
    async with garbagetruck.temp_dir(fallback=True):
        entered.set()
        await asyncio.Future()

async def cancel():
    task = asyncio.create_task(job(entered := asyncio.Event()))
    await entered.wait()
    while task.cancel():
        await asyncio.sleep(0)

def generator():
    with garbagetruck.temp_file(fallback=True):
        yield

asyncio.run(cancel())
next(generator())
assert os.listdir(os.environ["TMPDIR"]) == []

async def outlast_the_main_thread():
    async with garbagetruck.temp_dir(fallback=True) as work:
        threading.main_thread().join()
    assert not work.path.exists()

threading.Thread(target=asyncio.run, args=[outlast_the_main_thread()]).start()
"""


def test_i1_forked_child_deletes_nothing_and_other_ends_leave_nothing(python, proxy):
    proxy.fault = "outage"
    assert python(UNUSUAL_ENDS).count("falls back") == 1


@long
def test_the_manual_keeps_a_result(python, node, tmp_path, monkeypatch):
    (tmp_path / "garbagetruck-data").symlink_to(node.files.parent)
    monkeypatch.chdir(tmp_path)
    source = re.findall(r"```python\n(.*?)```", (ROOT / "docs/reference/blocks.md").read_text(), re.DOTALL)[-1]
    python(f"import garbagetruck\n{source}")
    assert (node.files / "reports/7.txt").read_text() == "done"


# -- run ---------------------------------------------------------------------------------------------------------------

RUN = (*GARBAGETRUCK, "run", "--fallback", "--grace", "0s", "--")


def test_i15_run_falls_back_and_outlasts_its_last_process(proxy, system_folder):
    proxy.fault = "outage"
    script = '(while kill -0 $$ 2> /dev/null; do sleep 0.05; done; touch "$TMPDIR/late" && echo "$TMPDIR") & exit 7'
    ran = subprocess.run([*RUN, "sh", "-c", script], capture_output=True, text=True, check=False)
    assert (ran.returncode, Path(ran.stdout).parent) == (7, system_folder)
    assert ran.stderr.count("Warning: the cluster does not answer") == 1
    assert contents(system_folder) == []


@long
@pytest.mark.parametrize(("new_app", "fault"), [("python", ""), ("node", "outage")], indirect=["new_app"])
def test_command_of_run_inherits_the_rules(fault, new_app, proxy, folder, tmp_path, system_folder):
    def run():
        """Return whether the folder has fallen back, as it also may on a busy machine."""
        proxy.fault = fault
        (folder / "result").unlink(missing_ok=True)
        with new_app(*RUN, "sh", "-c", f'printf %s "$TMPDIR" > {tmp_path}/told; exec "$@"', "-") as app:
            app.temp_file(fallback=True).leave()
            work = Path((tmp_path / "told").read_text())
            (work / "upload").write_text("result")
            with app.use(work / "upload") as upload:
                refuses(PRIVATE, upload.hand_over, "1h")
                proxy.fault = ""
                upload.keep_as(folder / "result")
            app.process.rest()
        goes(work)
        assert (folder / "result").read_text() == "result"
        return work.parent == system_folder

    until(lambda: run() == bool(fault))
