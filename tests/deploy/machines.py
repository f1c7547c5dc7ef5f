"""Machines with a real systemd, sshd and sudo: containers of Debian 12, on a network of their own.

Debian's Python is too old, so they have conda-forge's, which trusts the machine's authorities.

Each has the user `ann`, who may use sudo, and the users `bob` and `eve`, who may not. `desk` is the workstation. A
machine is called `NAME.example.com`, and sees the shared roots below /srv. Debian's files are kept in the environment;
delete them for newer ones.
"""

import ctypes
import os
import re
import secrets
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import psutil

from tests.architecture.checkout import ROOT, committed_paths
from tests.cluster_fixtures.pages import blocks
from tests.deploy.files import run
from tests.programs import leave_out, program
from tests.support.waiting import until

PAGE = "docs/manual/production.md"
PACKAGES = "acl,ca-certificates,libatomic1,passwd,systemd-sysv,dbus,sudo,openssh-server,postgresql,iproute2,curl"
DEBIAN = Path(sys.prefix) / f"machine-{zlib.crc32(PACKAGES.encode()):08x}.tar"
HOSTS = {"desk": 100, "db": 101, "app": 102, "s3": 103, **{f"n{each}": each for each in range(1, 6)}}
COMMAND_S_MAX = 300
ANY_CLEANUP = "sed -i 's/^cleanups.*/cleanups = [\"*\"]/' production/grants.toml"
CUSTOMIZE = r"""
useradd --create-home --shell /bin/bash ann
useradd --create-home bob
useradd --create-home eve
echo 'ann ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/ann
su ann -c 'ssh-keygen -q -t ed25519 -N "" -f ~/.ssh/id_ed25519 && cp ~/.ssh/id_ed25519.pub ~/.ssh/authorized_keys'
echo "*.example.com $(cat /etc/ssh/ssh_host_ed25519_key.pub)" > /etc/ssh/ssh_known_hosts
printf '[global]\nno-index = true\nfind-links = /opt/wheels\n' > /etc/pip.conf
ln -s /opt/python/bin/python3 /opt/python/bin/python3.15 /usr/local/bin
ln -sf /etc/ssl/certs/ca-certificates.crt /opt/python/ssl/cert.pem
systemctl disable postgresql apt-daily.timer apt-daily-upgrade.timer
: > /etc/machine-id
cd /opt/checkout
"""


def prepared_root(folder):
    """A root folder in which the page's commands have installed the committed files' present content."""
    if os.geteuid() != 0:
        leave_out("the rights of root")
    if not DEBIAN.exists():
        run(program("mmdebstrap"), "--variant=apt", f"--include={PACKAGES}", "bookworm", folder / DEBIAN.name)
        shutil.move(folder / DEBIAN.name, DEBIAN)
    root = folder / "root"
    (root / "opt/checkout").mkdir(parents=True)
    run("tar", "--extract", "--numeric-owner", "--exclude=./dev/*", "--file", DEBIAN, "--directory", root)
    create = (
        "create --yes --quiet --override-channels --channel=conda-forge --relocate-prefix=/opt/python --always-copy"
    )
    run(program("micromamba"), *create.split(), f"--prefix={root}/opt/python", "python=3.15")
    download = "-m pip download --no-deps --python-version 3.15 -r requirements.txt -r deploy/requirements-build.txt"
    run(sys.executable, *download.split(), "setuptools", "wheel", "--dest", root / "opt/wheels", cwd=ROOT)
    run("cp", "--archive", "--parents", *committed_paths(), root / "opt/checkout", cwd=ROOT)
    names = "".join(f"10.0.0.{number} {name}.example.com\n" for name, number in HOSTS.items())
    (root / "etc/hosts").write_text(f"127.0.0.1 localhost localhost.localdomain {' '.join(HOSTS)}\n{names}")
    (root / "etc/resolv.conf").write_text("")
    (root / "etc/hostname").unlink(missing_ok=True)
    (block,) = (each for each in blocks(PAGE) if each.heading == "Prepare each machine")
    run(*_container(root, "desk"), "--private-network", "--pipe", "sh", "-ec", CUSTOMIZE + "\n".join(block.commands))
    return root


def _container(root, name):
    quiet = ("--quiet", "--register=no", "--keep-unit", "--link-journal=no", "--resolv-conf=off", "--timezone=off")
    return [program("systemd-nspawn"), *quiet, f"--directory={root}", f"--hostname={name}"]


class Machines:
    """`shared`: the roots that all machines mount. Close it, and nothing is left."""

    def __init__(self, root, folder, shared=("uploads", "scratch")):
        self.root, self.folder, self.shared = root, folder, shared
        self.desk = self.path("desk", "/home/ann")
        self._name = f"gt{secrets.token_hex(3)}"
        self._made, self._running = set(), {}
        self._followed, self._definitions = set(), []
        for each in shared:
            (folder / each).mkdir(exist_ok=True)
        run("ip", "netns", "add", self._name)
        run("ip", "-n", self._name, "link", "add", "switch", "up", "type", "bridge")

    def close(self):
        for name in sorted(self._made):
            with suppress(Exception):
                print(name, self.type("sudo journalctl --no-pager -o cat -n 25 -u 'garbagetruck*'", name, quiet=True))
            self.destroy(name)
        run("ip", "netns", "delete", self._name)

    def boot(self, *names):
        """Start new machines with the package installed, or those that were switched off."""
        for name in names:
            if name not in self._made:
                self._make(name)
            self._start(name)
        for name in names:
            until(lambda name=name: self._is_up(name), 120, period_s=0.3)

    def _make(self, name):
        own, space = self.folder / name, self._name + name
        for each in ("root", "changes", "overlay"):
            (own / each).mkdir(parents=True)
        layers = f"lowerdir={self.root},upperdir={own}/changes,workdir={own}/overlay"
        run("mount", "-t", "overlay", "-o", layers, "overlay", own / "root")
        run("ip", "netns", "add", space)
        run("ip", "-n", self._name, *f"link add {name} up master switch type veth peer eth0 netns {space}".split())
        self._made.add(name)
        run("ip", "-n", space, "address", "add", f"10.0.0.{HOSTS[name]}/24", "dev", "eth0")
        run("ip", "-n", space, "link", "set", "eth0", "address", f"02:00:00:00:00:{HOSTS[name]:02x}", "up")
        run("ip", "-n", space, "link", "set", "lo", "up")

    def _start(self, name):
        own, space = self.folder / name, self._name + name
        command = [*_container(own / "root", name), f"--machine={space}"]
        command += [f"--network-namespace-path=/run/netns/{space}", "--console=pipe", "--boot"]
        command += [f"--bind={self.folder / each}:/srv/{each}" for each in self.shared]
        # Without a control group of its own, each systemd would take the others' services for its own.
        enter = "".join(f"mkdir -p {each}; echo $$ > {each}/cgroup.procs; " for each in self._groups(name))
        with (own / "console").open("ab") as log:
            self._running[name] = psutil.Popen(
                ["sh", "-ec", enter + 'exec "$@"', "sh", *command], stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def _groups(self, name):
        top = Path("/sys/fs/cgroup")
        trees = [top] if (top / "cgroup.procs").exists() else [top / "systemd", top / "unified"]
        return [each / (self._name + name) for each in trees if each.exists()]

    def _is_up(self, name):
        assert self._running[name].poll() is None, (self.folder / name / "console").read_text()
        with suppress(AssertionError, ValueError, psutil.Error):
            return "active" in self.type("systemctl is-active multi-user.target", name, quiet=True)
        return False

    def _init(self, name):
        (init,) = (each for each in self._running[name].children() if each.name() == "systemd")
        return init

    def power_off(self, name):
        process = self._running.pop(name)
        for child in process.children() if process.poll() is None else ():
            child.send_signal(signal.SIGKILL)
        process.wait(60)
        for group in self._groups(name):
            for folder, _, _ in os.walk(group, topdown=False):
                Path(folder).rmdir()

    def destroy(self, name):
        """Lose a machine with its disk."""
        if name in self._running:
            self.power_off(name)
        self._made.remove(name)
        run("ip", "-n", self._name, "link", "delete", name)
        run("ip", "netns", "delete", self._name + name)
        run("umount", self.folder / name / "root")
        shutil.rmtree(self.folder / name)

    def path(self, name, path):
        return self.folder / name / "root" / path.lstrip("/")

    def connect(self, name, port):
        """A socket that is connected to a port on a machine's loopback."""

        def in_its_network():
            with Path("/run/netns", self._name + name).open("rb") as space:
                assert ctypes.CDLL(None).setns(space.fileno(), 0) == 0
            return socket.create_connection(("127.0.0.1", port), timeout=COMMAND_S_MAX)

        with ThreadPoolExecutor(1) as thread:  # only that thread changes its network
            return thread.submit(in_its_network).result()

    def shell(self, script, name="desk", user="ann"):
        """The command line of a login's shell. On the workstation, it has read the variables that were typed."""
        if name == "desk":
            script = "\n".join(["PATH=$PATH:/opt/garbagetruck/bin", *self._definitions, script])
        return self.login(f"set -eo pipefail\n{script}", name, user)

    def login(self, script, name, user="ann"):
        """The command line that runs a script with nothing but a login's variables."""
        enter = ["nsenter", f"--target={self._init(name).pid}", "--all", "--root", "--wd"]
        login = ["/usr/bin/env", "-i", "/usr/sbin/runuser", "--login", user, "--shell=/bin/bash", "--command"]
        return [*enter, *login, script]

    def type(self, command, name="desk", user="ann", *, quiet=False):
        """The output of a command that must succeed."""
        if name == "desk" and re.match(r"\. \S+$|export ", command):
            self._definitions.append(command)
        if "/pip install " in command:
            command = f"cd /opt/checkout; {command}"
        done = subprocess.run(
            self.shell(command, name, user),
            check=False,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_S_MAX,
        )
        if not quiet:
            print(f"{user}@{name}$ {command}\n{done.stdout}", end="")
        assert done.returncode == 0, f"{command}\n{done.stdout}"
        return done.stdout

    def refusal(self, command, name="desk", user="ann"):
        """The output of a command that must fail."""
        return self.type(f"! bash -ec {shlex.quote(command)} || exit 1", name, user)

    def follow(self, heading, *, page=PAGE, part=slice(None), **renamed):
        """Type a section's blocks, or a `part` of them. `n1="n2"` repeats the steps for another machine."""

        def rename(text):
            return re.sub(r"\bn\d\b", lambda found: renamed.get(found[0], found[0]), text)

        lines = (ROOT / page).read_text().splitlines()
        section = [block for block in blocks(page) if block.heading == heading][part]
        assert section, f"{page} has no commands under {heading}"
        self._followed |= {block.place for block in section}
        output = ""
        for block in section:
            place = re.fullmatch(r"# on (\w+)", lines[int(block.place.split(":")[1])])
            output += "".join(self.type(rename(each), rename(place[1]) if place else "desk") for each in block.commands)
        return output

    def unread(self, page=PAGE):
        """The headings of the page's blocks that were not run."""
        return {block.heading for block in blocks(page) if block.place not in self._followed}
