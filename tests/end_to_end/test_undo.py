"""Files that were deleted by mistake come back: as the manual says, and after a kill amid the deletions."""

import json
import os
import re
import subprocess
from contextlib import ExitStack, contextmanager
from random import Random

import pytest

import garbagetruck
from tests.architecture.checkout import ROOT
from tests.cluster_fixtures.command_line import GARBAGETRUCK, Line, environment
from tests.cluster_fixtures.initialized import production
from tests.cluster_fixtures.local import LocalCluster, has_exited
from tests.cluster_fixtures.pages import blocks
from tests.programs import program
from tests.released.init_folders import unpack
from tests.support.waiting import until

PAGE = "docs/operations/undo.md"
HANDLERS = """
[handlers.uploads]
kind = "file"
roots = ["{root}"]
remove_empty_folders = true
trash = "7d"
attempt_timeout = "1s"
"""
WORKER_HANDLERS = """
[handlers.uploads]
kind = "worker"
per_host = true
attempt_timeout = "5s"
"""
KILLER = """
import itertools, os, pathlib, signal
from garbagetruck.cluster.handlers.file import trash

move, moves, folder = trash.move, itertools.count(1), pathlib.Path(__file__).parent

def move_and_kill(*arguments, **options):
    move(*arguments, **options)
    if (folder / "victim").exists() and next(moves) == {moves}:
        (folder / "victim").unlink()
        (folder / "killed").symlink_to(str(os.getpid()))
        os.kill(os.getpid(), signal.SIGKILL)

trash.move = move_and_kill
"""
"""A `sitecustomize` that kills its process between a move into the trash and its report, if `victim` exists."""
NAMES = ("plain.jpg", "with space.txt", "größe, final:1", "-dash", ".hidden")
FILES = 150
PATIENCE_S = 180


def plant(root, count, random):
    """Write files of various sizes, modes and times. Returns their paths."""
    paths = [f"{number % 7}/{number % 50}/{number} {random.choice(NAMES)}" for number in range(count)]
    for path in paths:
        file = root / path
        file.parent.mkdir(mode=random.choice((0o700, 0o750, 0o755)), parents=True, exist_ok=True)
        file.write_bytes(random.randbytes(random.choice((0, 1, 100, 5_000))))
        file.chmod(random.choice((0o400, 0o600, 0o644, 0o755)))
        os.utime(file, ns=(random.randrange(10**18), random.randrange(10**18)))
    return paths


def contents(root):
    """The mode of each folder, and mode, owner, time and bytes of each file."""
    found = {}
    for path in (each for top in root.glob("[!.]*") for each in (top, *top.rglob("*"))):
        status = path.stat()
        of_file = (status.st_uid, status.st_mtime_ns, path.read_bytes()) if path.is_file() else ()
        found[str(path.relative_to(root))] = (status.st_mode, *of_file)
    return found


@contextmanager
def worker(cluster, root, variables):
    command = [*GARBAGETRUCK, "worker", "uploads", "--root", root, "--trash", "7d"]
    log = root.with_name("worker.log")
    with (
        log.open("w") as out,
        subprocess.Popen(
            command, env=environment(cluster) | variables, stdout=subprocess.DEVNULL, stderr=out
        ) as process,
    ):
        try:
            until(lambda: "ready" in log.read_text())
            yield process
        finally:
            process.terminate()


def import_by_mistake(run, root, paths, *flags):
    """Nobody leases the files before their trial leases end. Cleanups are paused, so that all become due together."""
    lines = [{"resource": path, "cleanup": {"handler": "uploads", "parameters": {"path": path}}} for path in paths]
    listing = root.with_name("listing.jsonl")
    listing.write_text("\n".join(map(json.dumps, lines)))
    run("namespace set default --grace-min 0s")
    run("cleanup pause --reason test")
    run("resource import --ttl 1s --grace 0s", str(listing), *flags)


@pytest.mark.long
@pytest.mark.parametrize(("cleaner", "nodes"), [("nodes", 3), ("worker", 1)])
def test_trash_restores_files_after_their_cleaner_was_killed(tmp_path, seed, cleaner, nodes):
    root, killer, handlers = tmp_path / "uploads", tmp_path / "killer", tmp_path / "handlers.toml"
    paths = plant(root, FILES, Random(seed))
    before = contents(root)
    handlers.write_text((HANDLERS if cleaner == "nodes" else WORKER_HANDLERS).format(root=root))
    killer.mkdir()
    (killer / "sitecustomize.py").write_text(KILLER.format(moves=FILES // 3))
    armed = {"PYTHONPATH": str(killer)}
    environ = armed if cleaner == "nodes" else {}

    with ExitStack() as stack:
        cluster = stack.enter_context(
            LocalCluster(tmp_path / "cluster", nodes=nodes, environ=environ, handlers=handlers)
        )
        truck = stack.enter_context(garbagetruck.connect_sync(cluster.endpoints, timeout=60))
        run = Line(cluster)
        working = stack.enter_context(worker(cluster, root, armed)) if cleaner == "worker" else None
        import_by_mistake(run, root, paths, *(("--root", str(root)) if working else ()))
        (killer / "victim").touch()
        run("cleanup resume")

        until((killer / "killed").is_symlink, PATIENCE_S, period_s=0.01)
        killed = int((killer / "killed").readlink().name)
        until(lambda: has_exited(killed), period_s=0.01)
        assert 0 < sum((root / path).exists() for path in paths) < FILES, "the kill came in the middle"
        if working:
            assert killed == working.pid
            stack.enter_context(worker(cluster, root, {}))
        else:
            assert killed in [node.pid for node in cluster.nodes.values()]

        until(lambda: not any(truck.resources.list(page_size=1)), PATIENCE_S, period_s=0.2)
        done = run.json("cleanup list --state done --all")["cleanups"]
        assert sorted(each["resource"] for each in done) == sorted(paths)
        assert [each for each in done if each["outcome"] != "deleted" or "trash_until_at" not in each] == []
        assert not any((root / path).exists() for path in paths)

    restore = [*GARBAGETRUCK, "trash", "restore", "--root", root, "--since", "1h"]
    subprocess.run(restore, check=True, stdout=subprocess.DEVNULL)
    assert contents(root) == before
    assert run.json("trash list", "--root", str(root))["entries"] == []


@pytest.mark.long
def test_i1_retry_after_a_failover_spares_a_restored_file(tmp_path, seed):
    root, killer, handlers = tmp_path / "uploads", tmp_path / "killer", tmp_path / "handlers.toml"
    paths = plant(root, 1, Random(seed))
    before = contents(root)
    handlers.write_text(HANDLERS.format(root=root).replace('"1s"', '"15s"'))  # the restore comes before the retry
    killer.mkdir()
    (killer / "sitecustomize.py").write_text(KILLER.format(moves=1))

    with (
        LocalCluster(tmp_path / "cluster", environ={"PYTHONPATH": str(killer)}, handlers=handlers) as cluster,
        garbagetruck.connect_sync(cluster.endpoints, timeout=60) as truck,
    ):
        run = Line(cluster)
        import_by_mistake(run, root, paths)
        (killer / "victim").touch()  # not before, because each node rehearses a move when it starts
        truck.cleanups.resume()
        until((killer / "killed").is_symlink, PATIENCE_S, period_s=0.01)
        run("trash restore --all --root", str(root))
        assert truck.resources.get(paths[0]).state == "claimed", "its report was lost"
        until(lambda: not any(truck.resources.list()), PATIENCE_S, period_s=0.2)
        assert truck.resources.explain(paths[0]).kept
    assert contents(root) == before


@pytest.fixture
def site(request, tmp_path):
    """A node with the grants of today's `init`, or of a release's."""
    program("jq")
    sources = None
    if release := getattr(request, "param", ""):
        (tmp_path / release).mkdir()
        sources = unpack(ROOT / "tests/released" / release, tmp_path / release)
    with production(tmp_path, f'[storage]\nkind = "directory"\nfolder = "{tmp_path}/storage"', sources=sources) as site:
        site.reader.run("garbagetruck namespace set default --grace-min 0s")
        yield site


def section(heading):
    return [each for block in blocks(PAGE) if block.heading == heading for each in block.commands]


def undo_wrong_release(site):
    def tracked():
        return {each.name: each.state.value for each in truck.resources.list()}

    def release(names):
        for name in names:
            cleanup = garbagetruck.Cleanup("file", path=name.removeprefix("uploads/"))
            truck.release(truck.acquire(name, holder="app", ttl="1h", grace=0, cleanup=cleanup))

    run, (hand_back, keep) = site.reader.run, section("Put restored data under leases again")
    with site.connect() as truck:
        names = [f"uploads/{path}" for path in plant(site.root, 20, Random(1))]
        before, gone, endangered = contents(site.root), names[:15], names[15:]
        release(gone)
        until(lambda: len(truck.cleanups.history().rows) == len(gone))

        assert run(*section("Pause the deletions")).count("in the trash until") == len(gone)
        release(endangered)
        run(*section("Protect what is not yet deleted"))
        assert tracked() == dict.fromkeys(endangered, "live")
        run(*section("Files"))
        assert contents(site.root) == before
        run(hand_back)
        assert tracked() == dict.fromkeys(names, "live")
        release(names)  # as services do: their cleanups must agree with the imported ones
        run(keep)
        assert tracked() == {}
        assert contents(site.root) == before


@pytest.mark.long
def test_documented_steps_undo_wrong_release(site):
    assert site.send() == ""
    undo_wrong_release(site)


@pytest.mark.long
@pytest.mark.parametrize("site", ["f422cee9"], indirect=True)
@pytest.mark.parametrize("guide", ["warning", "refusal"])
def test_admin_of_0_5_is_led_to_the_lines_that_it_lacks(site, guide):
    listing = """echo '{"resource": "a", "cleanup": "file:path=a"}'"""
    erase = "garbagetruck lease exec a --ttl 1m --cleanup file:path=a --unkeep -- true"
    for command in (f"{listing} | garbagetruck resource import - --ttl 7d --holder undo", erase):
        heading, docs = re.search(
            '"([^"]+)" in `(garbagetruck docs .*?)`', site.reader.run(f"{command} # exits 6")
        ).groups()
    file = site.folder / "grants.toml"
    lines = file.read_text().splitlines()
    if guide == "warning":
        said = site.send()
        assert f"in {file}, add" in said
        added, below = re.findall(r"`(\w+ = .*?)`", said), int(re.search(r"below line (\d+)", said)[1])
    else:
        text = site.reader.run(docs).partition(f"## {heading}")[2]
        added, below = re.search("(?s)```toml\n(.*?)```", text)[1].splitlines(), lines.index("[admin]") + 1
    file.write_text("\n".join([*lines[:below], *added, *lines[below:]]))
    assert site.send() == ""
    undo_wrong_release(site)
    site.reader.run(erase)


@pytest.mark.long
def test_i1_restored_file_is_not_taken_for_its_namesake_in_another_root(tmp_path):
    program("jq")
    (first := tmp_path / "first").mkdir()
    with production(tmp_path, first_root=first) as site, site.connect() as truck:
        site.reader.run("garbagetruck namespace set default --grace-min 0s")
        (file := site.root / "report.csv").touch()
        truck.release(truck.acquire("report", ttl=60, cleanup=garbagetruck.Cleanup("file", path=file)))
        until(lambda: not list(truck.resources.list()))
        site.reader.run(*section("Files"), section("Put restored data under leases again")[0])
        assert truck.resources.get("report").target == f"file:{file}"


@pytest.mark.long
def test_restored_upload_gets_a_new_ticket_and_finishes_its_job(site):
    (script,) = re.findall("(?s)```python\n(.*?)```", (ROOT / PAGE).read_text())
    (site.desk / "again.py").write_text(script)
    with site.connect() as truck:
        with truck.temp_file() as upload:
            upload.path.write_text("picture")
            lost = upload.hand_over("7d")
        mistake = (
            f"garbagetruck lease list --resource {upload.path} -o name | xargs garbagetruck lease release --reason x"
        )
        site.reader.run(mistake)
        until(lambda: not any(truck.resources.list()))
        site.reader.run(*section("Files"), section("Put restored data under leases again")[0])
        with pytest.raises(garbagetruck.Gone), truck.use(lost):
            pass

        ticket = site.reader.run("set -a; . production/app.env", f"python again.py {upload.path}").strip()
        with truck.use(ticket) as job:
            assert job.path.read_text() == "picture"
            job.end_ticket()
        assert [each.holder for each in truck.resources.get(str(upload.path)).leases] == ["undo"]
        site.reader.run("garbagetruck lease renew --holder undo --ttl 1s")  # the week ends
        until(lambda: not upload.path.exists())
