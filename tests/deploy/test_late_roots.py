"""Under a real systemd, a node starts without its roots, and follows their mounts without a restart."""

import json
import os
import signal
import subprocess
from contextlib import ExitStack, closing

import pytest

from tests.deploy.files import run
from tests.deploy.machines import ANY_CLEANUP, Machines
from tests.programs import program
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.deploy]

MOUNT = """#!/bin/sh
# Stands in for NFS, whose server answers, refuses, or is silent.
while grep -q silent /etc/server; do sleep 0.2; done
grep -q answers /etc/server && mount --bind "/var/volumes/$1" "$2"
"""
ROOTS = {"whole": "/mnt/whole", "below": "/mnt/my-disk/our 100%", "top": "/data/files"}
POINTS = {"whole": "/mnt/whole", "below": "/mnt/my-disk", "top": "/data"}
"""`below` has a unit that is not enabled, and the others a line in fstab."""
STATUS = "garbagetruck status -o json 2> /dev/null || true"


@pytest.fixture
def site(machine_root, tmp_path):
    with closing(Machines(machine_root, tmp_path)) as site:
        yield site


def add_mount(site, volume, point, *, as_unit=False):
    site.path("n1", "/usr/sbin/mount.late").write_text(MOUNT)
    site.type(f"chmod +x /usr/sbin/mount.late; mkdir -p {point} /var/volumes/{volume}", "n1", "root")
    if as_unit:
        name = run(program("systemd-escape"), "--path", "--suffix=mount", point).strip()
        unit = f"[Mount]\nWhat={volume}\nWhere={point}\nType=late\nOptions=_netdev\n"
        site.path("n1", f"/etc/systemd/system/{name}").write_text(unit)
    else:
        site.type(f"echo {volume} {point} late _netdev,nofail >> /etc/fstab", "n1", "root")
    site.type("systemctl daemon-reload", "n1", "root")


def server(site, state):
    site.path("n1", "/etc/server").write_text(state)


def systemctl(site, verb, *points):
    site.type(f"systemctl {verb} {' '.join(points or POINTS.values())}", "n1", "root")


def reboot(site):
    site.power_off("n1")
    site.boot("n1")


def found(site, roots):
    site.type("garbagetruck init production --node n1.example.com --root /srv/uploads")
    with (site.desk / "production/cluster.toml").open("a") as file:
        file.writelines(f'[handlers.{name}]\nkind = "file"\nroots = ["{root}"]\n' for name, root in roots.items())
    site.type(f"{ANY_CLEANUP}; sh production/send --bootstrap n1.example.com")
    site.type(". production/operator.env")
    site.type("garbagetruck namespace set default --grace-min 0s --yes")


def process(site):
    return site.type("systemctl show garbagetruck -p MainPID -p NRestarts", "n1")


def until_missing(site, *roots):
    """Wait until `status` names these roots, and no others."""

    def is_so():
        warnings = json.loads(site.type(STATUS, quiet=True) or '{"warnings": ["down"]}')["warnings"]
        return len(warnings) == len(roots) and all(root in str(warnings) for root in roots)

    try:
        until(is_so, 90)
    finally:
        site.type("garbagetruck status || true")


def lease(site, round_):
    """Make a file on each volume, which is due at once."""
    files = []
    for name, root in ROOTS.items():
        files.append(site.path("n1", root.replace(POINTS[name], f"/var/volumes/{name}")) / round_)
        files[-1].touch()
        acquire = f"garbagetruck lease acquire {name}-{round_} --ttl 1s --cleanup {name}:path={round_}"
        site.type(f"{acquire} --token-file production/app.token")
    return files


def until_cleaned(site, files):
    until(lambda: not any(each.exists() for each in files), 90)
    until_missing(site)


def test_node_follows_late_mounts(site):
    site.boot("desk", "n1")
    server(site, "answers")
    for name, point in POINTS.items():
        add_mount(site, name, point, as_unit=name == "below")
    systemctl(site, "start")
    found(site, ROOTS)
    until_cleaned(site, lease(site, "first"))
    site.type("install -d -m 0777 /var/other", "n1", "root")
    inside = "nsenter --mount --target $(systemctl show -P MainPID garbagetruck)"
    assert "Read-only" in site.refusal(f"{inside} touch /var/other/a", "n1", "root")

    for state, at_boot in [("again", False), ("refuses", True), ("silent", True), ("once more", False)]:
        if at_boot:
            server(site, state)
            reboot(site)
            until_missing(site, *ROOTS.values())
        before = process(site)
        if not at_boot:
            site.type(f"until systemctl stop {' '.join(POINTS.values())}; do sleep 1; done", "n1", "root")  # it is busy
            until_missing(site, *ROOTS.values())
        files = lease(site, state.split()[0])
        server(site, "answers")
        systemctl(site, "start")
        until_cleaned(site, files)
        assert process(site) == before
    assert [name for point in POINTS.values() for name in site.path("n1", point).iterdir()] == []

    systemctl(site, "stop", "garbagetruck")
    systemctl(site, "stop")
    systemctl(site, "start", "garbagetruck")  # which starts the mounts
    until_cleaned(site, lease(site, "last"))


@pytest.mark.parametrize("as_unit", [False, True], ids=["fstab", "unit"])
def test_new_root_is_not_taken_before_its_mount(site, as_unit):
    """No marker tells the node yet that the bare folder is the wrong one. With fstab, it could even write there."""
    site.boot("desk", "n1")
    found(site, {})
    server(site, "refuses")
    add_mount(site, "new", "/mnt/new", as_unit=as_unit)
    site.type(f"chown garbagetruck /var/volumes/new {'' if as_unit else '/mnt/new'}", "n1", "root")
    site.type("garbagetruck init production --scratch /mnt/new")
    assert "the files are in place" in site.refusal("sh production/send")
    systemctl(site, "restart", "garbagetruck")
    site.type("garbagetruck namespace set scratch --grace-min 10s")  # the last step that `init` prints
    until_missing(site, "/mnt/new")
    server(site, "answers")
    systemctl(site, "start", "/mnt/new")
    until_missing(site)
    assert list(site.path("n1", "/mnt/new").iterdir()) == []
    assert list(site.path("n1", "/var/volumes/new").glob(".garbagetruck-fence-root-*"))


def test_node_starts_and_gets_grants_while_a_mount_hangs(site, tmp_path):
    point, volume = tmp_path / "scratch", tmp_path / "volume"
    volume.mkdir()
    with ExitStack() as stack:
        command = [program("bindfs"), "-f", "-o", "attr_timeout=0,entry_timeout=0", volume, point]
        daemon = stack.enter_context(subprocess.Popen(command))
        stack.callback(run, "umount", "--lazy", point)
        stack.callback(daemon.kill)
        until(lambda: os.path.ismount(point))
        site.boot("desk", "n1")
        found(site, {"hung": "/srv/scratch/files"})

        systemctl(site, "stop", "garbagetruck")  # not even SIGKILL ends a call that the frozen daemon has begun
        daemon.send_signal(signal.SIGSTOP)
        systemctl(site, "start", "garbagetruck")
        until_missing(site, "'hung'")
        site.type("echo '# changed' >> production/grants.toml")
        with subprocess.Popen(site.shell("sh production/send"), stdin=subprocess.DEVNULL) as sending:
            until(lambda: "# changed" in site.path("n1", "/etc/garbagetruck/grants.toml").read_text(), 90)
            daemon.send_signal(signal.SIGCONT)
        assert sending.returncode == 0
        until_missing(site)


def test_worker_starts_with_its_late_mount(site):
    site.boot("desk", "n1")
    found(site, {})
    server(site, "refuses")
    add_mount(site, "work", "/mnt/work", as_unit=True)
    site.refusal("systemctl enable --now garbagetruck-worker@mnt-work", "n1", "root")
    server(site, "answers")
    for _ in range(2):
        systemctl(site, "start", "/mnt/work")
        until(
            lambda: "\nactive" in site.type("echo; systemctl is-active garbagetruck-worker@mnt-work || true", "n1"), 60
        )
        systemctl(site, "stop", "/mnt/work")
    assert list(site.path("n1", "/mnt/work").iterdir()) == []
