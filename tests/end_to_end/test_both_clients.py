"""One call in one block, in Python and in Node.js: what it makes of links, copied markers, owners and open files."""

import json
import os
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

import garbagetruck
from garbagetruck.base.hosts import HOST_FILE
from garbagetruck.base.roots import HANDLER_FILE, ID_FILE
from tests.integration.temporary.conftest import _variables, admin, node  # noqa: F401
from tests.programs import program
from tests.unit.api.callers import token

PYTHON = """
import json, logging.handlers, os, subprocess, sys, garbagetruck
given, said = json.loads(sys.argv[1]), {"reason": "", "lease": None, "walked": False}
logging.getLogger().addHandler(log := logging.handlers.BufferingHandler(99))
sys.addaudithook(lambda _, named: named[:1] == ("/proc/self/fd",) and said.update(walked=True))
opened = [os.open("/dev/null", os.O_RDONLY) for _ in range(given["descriptors"])]
try:
    with getattr(garbagetruck, given["block"])(given["at"]) as thing:
        said["lease"] = thing.lease and thing.lease.resource
        subprocess.run(given["shell"], shell=True, check=True, env=os.environ | {"T": str(thing)})
        opened += [open(f"{thing}{each}", "w") for each in given["writes"]]
        getattr(thing, given["call"][0])(*given["call"][1:])
except garbagetruck.GarbageTruckError as error:
    said["reason"] = error.reason or "INVALID_ARGUMENT"
print(json.dumps(said | {"warnings": " ".join(each.getMessage() for each in log.buffer)}))
"""
NODE = """
const [fs, given] = [require("node:fs"), JSON.parse(process.argv[1])];
const said = { reason: "", lease: null, walked: false, warnings: "" };
for (const [owner, name] of [[fs, "readlinkSync"], [fs.promises, "readlink"]]) {
  const call = owner[name];
  owner[name] = (link) => ((said.walked ||= `${link}`.startsWith("/proc/self/fd/")), call(link));
}
const camel = (name) => name.replace(/_(.)/, (_, letter) => letter.toUpperCase());
process.on("warning", ({ message }) => (said.warnings += message)).on("exit", () => console.log(JSON.stringify(said)));
for (let count = 0; count < given.descriptors; count++) fs.openSync("/dev/null");
require("garbagetruck-cluster")[camel(given.block)](given.at, async (thing) => {
  said.lease = thing.lease?.resource ?? null;
  require("node:child_process").execSync(given.shell, { env: { ...process.env, T: `${thing}` } });
  for (const each of given.writes) fs.openSync(`${thing}${each}`, "w");
  await thing[camel(given.call[0])](...given.call.slice(1));
}).catch((error) => (said.reason = error.reason ?? error.stack));
"""
REFUSED = "INVALID_ARGUMENT"
as_root = pytest.mark.skipif(os.geteuid(), reason="it changes owners, or mounts")


@pytest.fixture(params=["python", "node"])
def run(request):
    """`shell` runs in the block, with the thing's path in $T. The files at the endings `writes` then stay open."""
    is_python = request.param == "python"
    command = [sys.executable, "-c", PYTHON] if is_python else [program("node"), "-e", NODE]
    project = None if is_python else request.getfixturevalue("node_project")

    def run(block, at, *call, shell=":", writes=(), descriptors=0, under=()):
        given = {"block": block, "at": at, "call": call, "shell": shell, "writes": writes, "descriptors": descriptors}
        return json.loads(subprocess.check_output([*under, *command, json.dumps(given, default=str)], cwd=project))

    return run


@pytest.fixture
def folder(node, tmp_path):  # noqa: F811
    (made := node.files / tmp_path.name).mkdir()
    return made


@pytest.mark.parametrize(("block", "shell", "file"), [("temp_file", ":", ""), ("temp_dir", "touch $T/a $T/b", "/b")])
def test_only_an_open_file_has_the_descriptors_searched(run, folder, block, shell, file):
    for call in (("hand_over", "1s"), ("keep_as", folder / "result")):
        said = run(block, folder, *call, shell=shell, descriptors=900, writes=[file])
        assert "still open" in said["warnings"] if call[0] == "hand_over" else said["reason"] == REFUSED
        said = run(block, folder, *call, shell=shell, descriptors=900)
        assert (said["reason"], said["warnings"], said["walked"]) == ("", "", False)


def test_look_for_open_files_ends_no_lock():
    with garbagetruck.temp_file() as file, file.path.open("w") as locked, ExitStack() as opened:
        for _ in range(300):
            opened.enter_context(Path(os.devnull).open())
        os.lockf(locked.fileno(), os.F_LOCK, 0)
        file.hand_over("1s")
        assert "lock:" in Path(f"/proc/self/fdinfo/{locked.fileno()}").read_text()


@pytest.mark.parametrize(
    ("links", "is_refused", "warns"),
    [
        ("ln -s {folder}/current/a $T/link", True, True),
        ("ln -s . $T/here; mkdir $T/deep; ln -s ../here/../current/../permanent $T/deep/link", True, True),
        ("ln -s $T {folder}/back; ln -s ../back/a $T/link", True, False),
        ("ln -s a $T/b; ln -s b $T/link; ln -s loop $T/loop; ln -s {folder}/release $T/kept", False, False),
    ],
    ids=["parent", "passing", "itself", "harmless"],
)
def test_i14_link_into_a_temporary_thing_is_noticed(run, folder, links, is_refused, warns):
    with garbagetruck.temp_dir(folder) as other, garbagetruck.temp_file(folder) as kept:
        kept.keep()
        (folder / "current").symlink_to(other)
        (folder / "release").symlink_to(kept)
        shell = f"rm -f {folder}/back; touch $T/a; {links.format(folder=folder)}"
        assert run("temp_dir", folder, "keep_as", folder / "result", shell=shell)["reason"] == REFUSED * is_refused
        said = run("temp_dir", folder, "keep", shell=shell)
        assert (said["reason"], str(other) in said["warnings"], bool(said["warnings"])) == ("", warns, warns)


def test_i14_kept_link_into_a_temporary_thing_warns(run, folder):
    with garbagetruck.temp_file() as other:
        assert str(other) in run("temp_file", folder, "keep", shell=f"ln -sf {other} $T")["warnings"]


@pytest.mark.parametrize("whose", ["own", "other", "worker"])
def test_i1_only_a_root_that_the_cluster_knows_counts(run, node, folder, whose):  # noqa: F811
    own = {ID_FILE: (node.files / ID_FILE).read_text()}
    markers = {"own": own, "other": {ID_FILE: "0" * 32}, "worker": {HOST_FILE: "h-" + "0" * 16, HANDLER_FILE: "host"}}
    with garbagetruck.temp_dir() as work:
        (copy := work / "unpacked").mkdir()
        for name, text in (markers[whose] | {"a": ""}).items():
            (copy / name).write_text(text)
            (node.files.parent / name).write_text(text)  # as any user can in /tmp
        try:
            said = run("use", copy / "a", "keep")
            assert (said["lease"], said["reason"]) == (work.lease.resource, REFUSED)
            assert run("temp_file", copy, "keep")["reason"] == "TARGET_OVERLAPS"
            assert run("temp_file", folder, "keep_as", copy / "b")["reason"] == "TARGET_OVERLAPS"
        finally:
            for name in markers[whose]:
                (node.files.parent / name).unlink()


@as_root
def test_root_leaves_a_file_its_owner(run, folder):
    (public := folder / "public").mkdir()
    public.chmod(0o1777)
    for path in (replaced := folder / "replaced", source := folder / "source", public / "planted"):
        path.touch(0o640)
        shutil.chown(path, 61_001, 61_002)
    run("temp_file", folder, "keep_as", replaced)
    run("use", source, "keep_as", folder / "copy")
    with garbagetruck.temp_file() as secret:
        secret.keep_as(public / "planted", mode=0o600)
    assert {(each.stat().st_uid, each.stat().st_gid) for each in (replaced, folder / "copy")} == {(61_001, 61_002)}
    assert (replaced.stat().st_mode & 0o777, (public / "planted").stat().st_uid) == (0o640, 0)


def test_i17_keep_that_may_not_be_recorded_warns_unless_there_is_a_lease(run, folder, monkeypatch):
    (path := folder / "permanent").touch()
    monkeypatch.setenv("GARBAGETRUCK_TOKEN", token("receiver"))
    said = run("use", path, "keep")
    assert (said["reason"], "no keep is recorded" in said["warnings"]) == ("", True)
    acquire = f"{Path(sys.executable).with_name('garbagetruck')} lease acquire {path} --cleanup file:path={path}"
    lease = f"GARBAGETRUCK_TOKEN={token('app')} {acquire} --ttl 10m >&2"
    assert run("use", path, "keep", shell=lease)["reason"] == "PERMISSION_DENIED"


@as_root
def test_i17_keep_on_a_volume_warns_unless_it_may_be_leased(run, admin, tmp_path):  # noqa: F811
    for each in ("volume", "data"):
        (tmp_path / "host" / each).mkdir(parents=True)
    (tmp_path / "host/volume" / tmp_path.name).touch()
    mounts = f'mount --bind {tmp_path}/host/volume {tmp_path}; exec "$@"'
    under = ("unshare", "--mount", "--propagation", "private", "sh", "-ec", mounts, "-")
    said = run("use", tmp_path / tmp_path.name, "keep", under=under)
    assert (said["reason"], "no keep is recorded" in said["warnings"]) == ("", True)
    admin.acquire(tmp_path.name, ttl=600, cleanup=garbagetruck.Cleanup("file", path=f"volume/{tmp_path.name}"))
    assert run("use", tmp_path / tmp_path.name, "keep", under=under)["reason"] == REFUSED
