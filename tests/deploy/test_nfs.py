"""Three nodes clean roots on a real NFS server, while other clients work there. The tests share one cluster."""

import re

import pytest

from tests.architecture.checkout import ROOT as CHECKOUT
from tests.deploy.nfs.guest import booted
from tests.deploy.nfs.site import ADVISED, NODES, POINTS, ROOT, SCRATCH, USER, Site

pytestmark = [pytest.mark.long, pytest.mark.deploy]

CHECK = "garbagetruck config check --config /etc/garbagetruck/node.toml"
both_roots = pytest.mark.parametrize("root", [ROOT, SCRATCH], ids=["trash", "no-trash"])


@pytest.fixture(scope="module", params=["4.2", "3"])
def cluster(request, tmp_path_factory):
    with booted(tmp_path_factory.mktemp("nfs")) as guest:
        site = Site(guest, request.param)
        site.found()
        yield site


@pytest.fixture
def site(cluster):
    """Every test leaves the cluster healthy, without a dead letter or an open breaker."""
    try:
        cluster.until_healthy()
        yield cluster
        cluster.until_healthy()
    finally:
        cluster.print_logs()


@pytest.fixture(scope="module")
def app(cluster):
    """A program on a host with the default options."""
    return cluster.program("app")


@pytest.fixture(scope="module")
def other(cluster):
    """A program on a host with the advised options."""
    return cluster.program("n3")


def new_file(program, folder, text="garbage"):
    return program(f"with gt.temp_file({folder!r}) as file: file.path.write_text({text!r})\nfile.path")


def gone_count(site):
    return site.status()["cleanup"]["already_gone"]


@both_roots
def test_blocks_leave_only_what_they_keep(site, app, other, root):
    for number, program in enumerate((app, other)):
        folder = f"{root}/blocks-{number}"
        held, kept = program(f"""
            held = stack.enter_context(gt.temp_file({folder!r}))
            held.path.write_text("in use")
            with gt.temp_dir({folder!r}) as work:
                (work / "a/b").mkdir(parents=True)
                (work / "a/b/c").write_text("garbage")
            with gt.temp_file({folder!r}) as kept:
                kept.path.write_text("kept")
                kept.keep()
            with gt.temp_file({folder!r}) as result:
                result.path.write_text("result")
                result.keep_as("{folder}/result")
            held.path, kept.path
        """)
        site.until(lambda folder=folder: len(site.on_server(folder).split()) == 3)
        assert [site.on_server(each) for each in (held, kept, f"{folder}/result")] == ["in use", "kept", "result"]
        program("stack.close()")
        site.until(lambda folder=folder: len(site.on_server(folder).split()) == 2)


@both_roots
def test_i14_a_renamed_folder_is_not_followed(site, app, root):
    """Each cleanup in the folder has the leader cache it. The longer it is unchanged, the longer that lasts."""
    staging, album, handler = f"{root}/staging/7", f"{root}/album-7", "file" if root == ROOT else "scratch"
    site.until_gone(new_file(app, staging))
    app(f"""
        truck = stack.enter_context(gt.connect_sync())
        Path("{staging}/cover").write_text("kept")
        lease = truck.acquire("{root}/cover", holder="app", ttl=600, cleanup="{handler}:path=staging/7/cover")
    """)
    site.type(f"for second in $(seq 8); do stat {staging}/cover; sleep 1; done", site.leader(), USER)
    before = gone_count(site)

    app(f"""
        os.rename("{staging}", "{album}")
        with gt.use("{album}/cover") as cover:
            cover.keep()
        truck.release(lease)
    """)
    new = new_file(app, staging)

    site.until(lambda: not site.status()["resources"])
    assert (site.on_server(f"{album}/cover"), site.on_server(new), gone_count(site)) == ("kept", None, before + 1)


@both_roots
def test_i14_nothing_kept_goes_while_folders_are_renamed(site, app, other, root):
    """Each round's name in `busy` is cleaned while the earlier round's file has that name in its album."""
    handler = "file" if root == ROOT else "scratch"
    for program in (app, other):
        program("truck = stack.enter_context(gt.connect_sync())")
    for number in range(20):
        (app, other)[number % 2](f"""
            with gt.temp_file("{root}/busy") as first:
                Path("{root}/busy/{number}").write_text("kept")
                lease = truck.acquire("{root}/{number}", holder="app", ttl=600, cleanup="{handler}:path=busy/{number}")
                first.path.unlink()
            os.rename("{root}/busy", "{root}/busy-{number}")
            truck.release(lease)
            with gt.temp_file("{root}/busy") as second:
                second.path.write_text("garbage")
            while not truck.resources.get(second.lease.resource).state == "cleaned":
                time.sleep(0.05)
        """)
        assert site.on_server(f"{root}/busy") == "", "the garbage is gone"
    site.until(lambda: not site.status()["resources"])
    assert [site.on_server(f"{root}/busy-{number}/{number}") for number in range(20)] == ["kept"] * 20


def test_a_ticket_finds_a_folder_that_was_cached_as_missing(site, app, other):
    look = f"for second in $(seq 5); do test ! -e {ROOT}/late-$NAME; sleep 1; done"
    produce = (
        "with gt.temp_file('{}') as file:\n  file.path.write_text('upload')\n  ticket = file.hand_over('1h')\nticket"
    )

    site.type(f"NAME=python; {look}", user=USER)
    ticket = other(produce.format(f"{ROOT}/late-python"))
    assert app(f"with gt.use({ticket!r}) as file: text = file.path.read_text()\ntext") == "upload"

    site.type(f"NAME=node; {look}", user=USER)
    ticket = other(produce.format(f"{ROOT}/late-node"))
    take = f"gt.use('{ticket}', (file) => require('fs').readFileSync(file.path, 'utf8')).then(console.log)"
    assert site.node_js(take) == "upload\n"


def test_i17_a_cached_file_that_is_gone_is_not_called_permanent(site, app, other):
    path = other(f"file = stack.enter_context(gt.temp_file('{ROOT}/cached')); file.path")
    site.type(f"ls {ROOT}; stat {path}", user=USER)
    other("stack.close()")
    site.until_gone(path)
    assert app(f"os.path.exists({path!r})"), "the cache is stale"
    assert app(f"try:\n  with gt.use({path!r}): is_gone = False\nexcept gt.Gone:\n  is_gone = True\nis_gone")


def test_a_new_thing_is_made_where_its_lease_says(site, app, other):
    """Its folder has been renamed by another host."""
    for language in ("python", "node"):
        folder = f"{ROOT}/inbox/{language}"
        site.until_gone(new_file(app, folder))
        site.type(f"for second in $(seq 8); do stat {folder}; sleep 1; done", user=USER)
        other(f"os.rename({folder!r}, '{folder}-done')")
        if language == "python":
            new_file(app, folder)
        else:
            site.node_js(f"gt.tempFile('{folder}', () => {{}})")
        site.until(lambda: not site.status()["resources"])
        assert (site.on_server(folder), site.on_server(f"{folder}-done")) == ("", "")


@pytest.mark.parametrize("language", ["python", "node"])
def test_i1_a_new_link_is_followed_before_anything_is_leased(site, app, other, language):
    """One host has cached the folder `out`, and the missing name `latest`. Both then lead into a temporary folder."""
    links = f"{ROOT}/links-{language}"
    site.type(
        f"mkdir -p {links}/out; for second in $(seq 8); do ls {links}/out; test ! -e {links}/latest; sleep 1; done",
        user=USER,
    )
    other(f"""
        work = stack.enter_context(gt.temp_dir({ROOT!r}))
        (work / "data").touch()
        os.rename("{links}/out", "{links}/old")
        os.symlink(work.path, "{links}/out")
        os.symlink(work / "data", "{links}/latest")
    """)
    if language == "python":
        said = app(f"""
            with gt.use("{links}/latest") as used, gt.temp_file({ROOT!r}) as result:
                try:
                    result.keep_as("{links}/out/result")
                except gt.TargetOverlaps as error:
                    refusal = error.reason
                said = f"{{used.lease is not None}} {{refusal}}"
            said
        """)
    else:
        keep = f"gt.tempFile('{ROOT}', (result) => result.keepAs('{links}/out/result')).catch((error) => error.reason)"
        said = site.node_js(f"gt.use('{links}/latest', async (used) => console.log(!!used.lease, await {keep}))")
    other("stack.close()")
    assert said.lower().split() == ["true", "target_overlaps"]


def test_i16_a_swapped_link_above_a_root_is_followed_at_once(site):
    """The longer its folder is unchanged, the longer a client would trust the old link."""
    site.type("cd /srv/scratch; mkdir -p releases/{1,2}; ln -s 1 releases/current", user=USER)
    program = site.program("n1")
    program("""
        from garbagetruck.cluster.handlers.file.paths import Root
        from garbagetruck.cluster.handlers.file.roots import Markers, RootState, examine_root
        state, markers = RootState(Root("", *["/srv/scratch/releases/current"] * 2)), Markers()
        for _ in range(80):
            state = examine_root(state, markers)
            time.sleep(0.1)
    """)
    site.type("cd /srv/scratch/releases; ln -s 2 next; mv -T next current", user=USER)
    assert program("examine_root(state, markers).root.real") == "/srv/scratch/releases/2"


RETRIED_JOB = """
def write(result, text):
    if not result.exists():
        result.parent.mkdir(parents=True, exist_ok=True)
        result.touch()
    with result.open("r+") as file:
        file.write(text)

def is_retried():
    result.exists()  # looking must not prolong the cache
    try:
        lease = acquire()
    except gt.ResourceBeingCleaned:
        return False
    try:
        write(result, "good")
    except OSError:
        truck.release(lease)
        return False
    truck.release(lease, keep_resource=True)
    return True
"""


@pytest.mark.parametrize(
    ("kind", "handler"), [("folder", "file"), ("file", "file"), ("folder", "scratch"), ("linked", "scratch")]
)
def test_i14_the_result_of_a_retry_is_at_its_path(site, app, request, kind, handler):
    """The job's mount caches every name for a minute, which by default only a quiet folder reaches."""
    root, disk = (ROOT, "first") if handler == "file" else (SCRATCH, "second")
    site.mount("app", "nosharecache,actimeo=60", disk, "/mnt/uploads")
    request.addfinalizer(lambda: site.type("umount /mnt/uploads"))
    path = f"{root}/retried-{kind}/7"
    result = f"{path}/result" if kind == "folder" else path
    app(RETRIED_JOB)
    app(f"""
        truck = stack.enter_context(gt.connect_sync(timeout=60))
        result = Path({result.replace(POINTS[disk], "/mnt/uploads")!r})
        acquire = lambda: truck.acquire({path!r}, holder="app", ttl=600, cleanup="{handler}:path={path}")
        lease = acquire()
        write(result, "bad")
        if {kind == "linked"}:
            os.link(result, result.with_name("other"))
        result.stat()
        truck.release(lease)
    """)
    site.until_gone(path)
    assert app("result.exists()"), "the cache is stale"

    site.until(lambda: app("is_retried()"))

    assert site.on_server(result) == "good"


def test_the_trash_is_restored_from_another_host(site, app):
    path = app(f"file = stack.enter_context(gt.temp_file({ROOT!r})); file.path.write_text('again'); file.path")
    app("stack.close()")
    site.until_gone(path)
    restore = f"garbagetruck trash restore {path} --root {ROOT}"

    code, said = site.attempt(restore)
    assert (code, f"sudo -u {USER}" in said) == (1, True), said
    site.type(restore, user=USER)

    assert site.on_server(path) == "again"


def test_i18_a_folder_stays_while_an_orphan_writes_to_an_open_file(site):
    """The server hears of those writes only every half minute."""
    doomed = site.program()
    folder, writer = doomed(f"""
        import subprocess
        work = stack.enter_context(gt.temp_dir({SCRATCH!r}))
        loop = "exec > video; while echo frame; do sleep 0.5; done"
        encoder = subprocess.Popen(["sh", "-c", loop], cwd=work.path, stdin=subprocess.DEVNULL)
        work.path, encoder.pid
    """)
    site.type(f"kill -KILL {doomed('os.getpid()')}")

    site.until_warned("not yet")
    site.until(lambda: (site.on_server(f"{folder}/video") or "").count("frame") > 120 or not site.on_server(folder))

    assert site.on_server(folder) == "video\n"
    site.type(f"kill {writer}")
    site.until_gone(folder)


def test_i18_a_released_folder_waits_only_for_later_changes(site, app):
    finished, written = app(f"""
        import subprocess
        with gt.temp_dir({ROOT!r}, grace=5) as written, gt.temp_dir({ROOT!r}, grace=5) as finished:
            loop = "mkdir deep; while echo frame >> deep/video; do sleep 0.5; done"
            encoder = subprocess.Popen(["sh", "-c", loop], cwd=written.path, stdin=subprocess.DEVNULL)
            (finished / "video").write_text("frame")
        truck = stack.enter_context(gt.connect_sync(timeout=60))
        finished.path, written.path
    """)
    site.until_gone(finished)
    site.until(lambda: "still writes" in app(f"str(truck.resources.explain({written!r}))"))

    assert "still writes" not in app(f"str(truck.resources.explain({finished!r}))")
    assert site.on_server(written) == "deep\n"
    app("encoder.kill()")
    site.until_gone(written)


@pytest.mark.parametrize("trash", ["", "7d"], ids=["no-trash", "trash"])
@pytest.mark.parametrize("change", ["folder", "file"])
def test_i5_a_rename_that_arrives_late_is_undone(site, change, trash):
    """A second mount has caches of its own, as another client has."""
    name = f"late-{change}-{trash}"
    site.mount("n1", "nosharecache", "second", "/mnt/uploads")
    program = site.program("n1")
    said = program(f"""
        import sys; sys.path.insert(0, "{CHECKOUT}")
        from tests.deploy.nfs.late_rename import clean_late
        clean_late(Path("/srv/scratch/{name}"), Path("/mnt/uploads/{name}"), {change!r}, {trash!r})
    """)
    site.type("umount /mnt/uploads", "n1")

    assert "put back" in said
    assert site.on_server(f"/srv/scratch/{name}/{'album' if change == 'folder' else 'staging'}/cover") == "in use"


@pytest.mark.parametrize(("holder", "rival"), [("n1", "app"), ("nfs", "n1"), ("n1", "nfs")])
def test_i5_the_fence_holds_between_hosts(site, holder, rival):
    """Also for a node that runs on the server's own disk."""
    programs = [site.program(host) for host in (holder, rival)]
    for host, program in zip((holder, rival), programs, strict=True):
        program("from garbagetruck.cluster.handlers.file.fence import Fence")
        program(f"fence = Fence({'/export/second' if host == 'nfs' else '/srv/scratch'!r}, '{holder} {rival}')")
    attempt = (
        "try:\n  with fence as table: said = table.admit_token('a', 1)\n"
        "except Exception as error:\n  said = error\nsaid"
    )

    programs[0]("stack.enter_context(fence).admit_token('a', 2)")
    assert "holds the lock" in programs[1](attempt)
    programs[0]("stack.close()")
    assert "overtaken" in programs[1](attempt)


@both_roots
def test_i4_cleanups_go_on_after_a_leader_died_with_the_lock(site, app, root):
    leader, folder = site.leader(), f"{root}/backlog"
    held = app(f"held = stack.enter_context(gt.temp_file({root!r})); held.path")
    site.type("garbagetruck cleanup pause -A")
    app(f"for _ in range(150):\n  with gt.temp_file({folder!r}): pass")
    site.type("garbagetruck cleanup resume -A --yes > /dev/null 2>&1 &")
    disk = "/export/first" if root == ROOT else "/export/second/root"
    is_locked = f'grep -q "POSIX .*:$(stat -c %i {disk}/.garbagetruck-fence-????????????) " /proc/locks'
    pid = site.type("cat /run/node.pid", leader).strip()
    site.type(f"until {is_locked} && kill -STOP {pid} && sleep 0.2 && {is_locked}; do kill -CONT {pid}; done", "nfs")
    site.guest.unplug(leader)
    site.signal(leader, "KILL")

    said, remedies = site.until_warned("holds a lock") if site.version == "3" else "", set()

    def follow_status():
        """The leader may have held a lock in the trash, too. NFS 4 needs no help."""
        for remedy in set(re.findall(r"`(rm .*?)`", site.ask_status()[2] * (site.version == "3"))) - remedies:
            site.type(remedy, user=USER)
            remedies.add(remedy)
        return site.on_server(folder) == ""

    site.until(follow_status)
    assert ("close-breaker" in said, "leader transfer" in said) == (False, False)

    site.guest.plug(leader)
    site.type(f"while kill -0 {pid}; do sleep 0.1; done; systemctl start garbagetruck", leader)
    assert (site.on_server(held), app("held.lease.lost.is_set()")) == ("", False)
    app("stack.close()")


def test_a_silent_server_only_delays_cleanups(site, app):
    leader = site.leader()
    follower = next(each for each in NODES if each != leader)
    held = app(f"held = stack.enter_context(gt.temp_file({ROOT!r})); held.path")
    app(f"""
        truck = stack.enter_context(gt.connect_sync())
        Path("{ROOT}/due").touch()
        lease = truck.acquire("due", holder="app", ttl=600, cleanup="file:path=due")
    """)
    site.guest.unplug("nfs")
    try:
        app("truck.release(lease)")
        site.until_warned("the handler file is disabled", "has not answered")
        site.type(f"{CHECK} > /tmp/check.log 2>&1 &", follower, USER)
        site.until(lambda: "has not answered" in site.type("cat /tmp/check.log"))
        site.type("systemctl restart garbagetruck", follower)
        site.until(lambda: site.ask_status("--safe-to-stop")[0] == 0)
    finally:
        site.guest.plug("nfs")

    site.until_gone(f"{ROOT}/due")
    assert (site.on_server(held), app("held.lease.lost.is_set()")) == ("", False)
    app("stack.close()")


def test_a_node_names_what_is_wrong_with_its_mounts_and_cleans_once_they_are_right(site, app):
    def mount(options):
        site.type(f"umount --lazy {ROOT} /srv/scratch || true", "n2")
        for disk in ("first", "second") if options is not None else ():
            site.mount("n2", options, disk)

    site.type("systemctl stop garbagetruck", "n2")
    mount(None)
    site.type("systemctl start garbagetruck", "n2")
    site.until_warned(f"disabled on n2: the root {SCRATCH} is not a folder")
    assert site.type(f"ls -A {ROOT}", "n2") == ""

    for options, words, code in (
        ("", "with the option lookupcache=positive", 1),
        (f"{ADVISED},soft", "`soft`", 0),
        *([(f"{ADVISED},nolock", "`nolock`", 0)] if site.version == "3" else ()),
    ):
        mount(options)
        site.until_warned(words)
        checked, said = site.attempt(CHECK, "n2", USER)
        assert (checked, words in said) == (code, True), said

    mount(ADVISED)
    site.until(lambda: site.status().get("warnings") == [])
    if site.leader() != "n2":
        site.type("garbagetruck leader transfer --to n2")
    for root in (ROOT, SCRATCH):
        site.until_gone(new_file(app, root))
    assert site.leader() == "n2"
