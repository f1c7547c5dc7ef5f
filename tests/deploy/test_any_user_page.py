"""The page on folders of any user works as printed, and its unit confines the worker, under a real systemd."""

import json
import re
import shlex
from contextlib import closing

import pytest

from tests.cluster_fixtures.pages import blocks
from tests.deploy.machines import Machines
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.deploy]

PAGE = "docs/operations/deploy/any-user.md"
AS_APP = "sudo systemd-run --quiet --pipe --uid bob -p EnvironmentFile=/etc/garbagetruck/app.env"
PROGRAM = "/opt/garbagetruck/bin/garbagetruck"
FILL = "cd $TMPDIR; mkdir -p a/fixed sticky; touch a/fixed/b sticky/c; chmod 1777 sticky; chmod 500 a/fixed; pwd"


@pytest.fixture(scope="module")
def site(machine_root, tmp_path_factory):
    with closing(Machines(machine_root, tmp_path_factory.mktemp("site"))) as site:
        site.boot("desk", "n1", "app")
        site.follow("Create the cluster", part=slice(1))
        site.type("garbagetruck namespace set default --grace-min 0s --yes")
        yield site


def is_cleaned(site, machine, root, run=f"{AS_APP} {PROGRAM} run", user="ann"):
    made = site.type(f"echo {shlex.quote(FILL)} | {run} --dir {root} -- sh -e", machine, user).split()[-1]
    assert made.startswith(f"{root}/")
    return until(lambda: not any(each.is_dir() for each in site.path(machine, root).iterdir()), 60)


def test_refusal_prints_a_command_that_works(site):
    """The usual root is taken by a folder that must not be opened to all."""
    site.type("sudo mkdir /var/scratch", "n1")
    refusal = site.refusal(f"{AS_APP} {PROGRAM} run -- true", "n1")
    site.type("sudo rmdir /var/scratch", "n1")
    command, root = re.search(r"`(.+?)`, and use the folder ([\w/]+)", refusal).groups()
    assert (root, "gtk_" in refusal) == ("/var/scratch1", False)
    site.type(command, "n1")
    assert is_cleaned(site, "n1", root)


def test_worker_on_a_nodes_machine_is_confined(site):
    assert "/var/scratch/gt0" in site.follow("On a node's machine", page=PAGE)
    assert is_cleaned(site, "n1", "/var/scratch")
    site.type("touch /dev/shm/secret /tmp/secret /var/tmp/secret ~/secret", "n1", "eve")
    seen = site.type(
        """
        worker=/proc/$(systemctl show -P MainPID garbagetruck-worker@var-scratch)
        grep CapBnd $worker/status
        cd $worker/root
        find . \\( -path ./proc -o -path ./usr -o -path ./lib -o -path ./opt -o -name notify \\) -prune -o \\
            \\( -name secret -o -name shadow -o -name '*.env' -o -name '*.key' -o -type s -o -type d -writable \\) -print
        """,
        "n1",
        "root",
    )
    assert sorted(seen.split()) == ["./var/scratch", "000000000000000a", "CapBnd:"]


def test_worker_on_another_host_comes_back_after_a_power_cut(site):
    site.follow("On another host", page=PAGE)
    assert is_cleaned(site, "app", "/var/scratch")
    site.power_off("app")
    site.boot("app")
    assert is_cleaned(site, "app", "/var/scratch")


@pytest.mark.parametrize(
    ("root", "problem"),
    [
        ("/tmp/link", "is a link that another user could replace"),
        ("/home/eve/new", "is a folder that another user could replace"),
        ("/mnt/disk/new", "No such file"),
        ("/srv/uploads", "is a node's root"),
        ("/var/outer/new", "lies within the worker's root"),
    ],
)
def test_unit_refuses_an_unsafe_root(site, root, problem):
    site.type("ln -sfn /etc /tmp/link", "n1", "eve")
    site.type("sudo systemctl start garbagetruck-worker@var-outer", "n1")
    unit = f"garbagetruck-worker@{root[1:].replace('/', '-')}"
    site.refusal(f"sudo systemctl start {unit}", "n1")
    site.type(f"sudo systemctl stop {unit} && sudo journalctl --sync", "n1")
    assert problem in site.type(f"sudo journalctl -o cat -u {unit}", "n1")
    for left in ("/etc/.garbagetruck-host", "/home/eve/new", "/mnt/disk", "/var/outer/new"):
        assert not site.path("n1", left).exists()


def test_separate_users_cannot_have_each_others_files_deleted(site):
    on_machine, on_desk = (each for each in blocks(PAGE) if each.heading == "Users who distrust each other")
    programs = {}
    for user in ("bob", "eve"):
        for block, machine in ((on_machine, "n1"), (on_desk, "desk")):
            for command in block.commands:
                site.type(command.replace("bob", user), machine)
        site.type(f"ssh n1.example.com sudo install -m 0400 -o {user} /dev/stdin /home/{user}/token < {user}.token")
        variables = "GARBAGETRUCK_ENDPOINTS=n1.example.com:7601 GARBAGETRUCK_TLS_AUTHORITY=/etc/garbagetruck/api-ca.pem"
        programs[user] = f"env {variables} GARBAGETRUCK_TOKEN_FILE=token {PROGRAM}"
        until(lambda user=user: "ok" in site.type(f"! {programs[user]} lease list || echo ok", "n1", user))
        assert is_cleaned(site, "n1", f"/var/{user}", f"{programs[user]} run", user)
    host = site.type("touch /var/bob/mine; cat /var/bob/.garbagetruck-host", "n1", "bob").strip()
    acquire = f"{programs['eve']} lease acquire --ttl 1s"
    cleanup = shlex.quote(json.dumps({"handler": "host", "host": host, "path": "mine"}))
    for line in (f"eve/a --cleanup {cleanup}", "bob/a --existing"):
        assert "PERMISSION_DENIED" in site.refusal(f"{acquire} {line}", "n1", "eve")
    for command in ("ls /var/bob", "rm -f /var/eve/.garbagetruck-host", "cat /etc/garbagetruck/app.env"):
        site.refusal(command, "n1", "eve")
    site.type(
        f"ln -s /var/bob /var/eve/link; {acquire} eve/b --root /var/eve --cleanup host:path=link/mine", "n1", "eve"
    )
    until(lambda: "symbolic link" in site.type("garbagetruck cleanup get eve/b -o json || true", quiet=True), 60)
    assert site.path("n1", "/var/bob/mine").exists()


def test_unit_finds_a_program_in_a_home_folder(site):
    site.boot("n2")
    move = """
        mv /opt/garbagetruck /home/ann/venv; chmod 755 /home/ann
        sed -i '1s|/opt/garbagetruck|/home/ann/venv|' /home/ann/venv/bin/garbagetruck
        ln -sf /home/ann/venv/bin/garbagetruck /usr/local/bin/
    """
    site.type(move, "n2", "root")
    site.type("garbagetruck init production --node n2.example.com && sh production/send n2.example.com")
    site.follow("On a node's machine", page=PAGE, n1="n2")
    assert is_cleaned(site, "n2", "/var/scratch", f"{AS_APP} garbagetruck run")
