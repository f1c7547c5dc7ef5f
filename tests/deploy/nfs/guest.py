"""Boots the guest. Its hosts share one kernel, but each has its own network, mounts, name and NFS caches.

`nfs` is the server, with the disks /export/first and /export/second. The others are called as in the manual. Debian's
packages are unpacked into the environment, so that nothing is installed on the machine; delete them for newer ones.
"""

import os
import shlex
import signal
import socket
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from textwrap import dedent

from tests.deploy.files import run
from tests.deploy.nfs.remote import Remote
from tests.programs import leave_out, program

HERE = Path(__file__).parent
KIT = Path(sys.prefix) / "nfs-guest"
PACKAGES = "user-mode-linux nfs-kernel-server nfs-common rpcbind kmod libnfsidmap1 libwrap0"
HOSTS = ("nfs", "n1", "n2", "n3", "app")
LEASE_S = 20
"""How long the server of NFS 4 keeps the locks of a silent client. The default is 90."""

UNPACK = f"""
mkdir -p usr/bin usr/sbin usr/lib && ln -sf usr/bin usr/sbin usr/lib .
apt-get -qq download {PACKAGES}
for each in *.deb; do dpkg-deb --fsys-tarfile "$each" | tar --extract --keep-directory-symlink; rm "$each"; done
ln -sfn uml/modules usr/lib/modules
ln -sf ../bin/kmod sbin/depmod && ln -sf ../bin/kmod sbin/modprobe
sbin/depmod -b "$PWD" "$(ls usr/lib/uml/modules)"
touch ready
"""
COMPILE = """
import importlib, pkgutil, garbagetruck

for each in pkgutil.walk_packages(garbagetruck.__path__, "garbagetruck."):
    if each.name.startswith(("garbagetruck.cl", "garbagetruck.storage")) and "__main__" not in each.name:
        importlib.import_module(each.name) if ".bench" not in each.name else None
"""
"""Otherwise each process in the guest would compile the product and its libraries anew."""
SHELL = """
import subprocess, tempfile

def shell(command, timeout_s):
    with tempfile.TemporaryFile("w+", errors="replace") as output:  # a daemon may keep it open
        done = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, timeout=timeout_s)
        output.seek(0)
        return done.returncode, output.read()
"""
NETWORK = """
mkdir -p /export /srv /mnt /var/lib/nfs /run/hosts
: > /etc/fstab && : > /etc/exports
for user in _rpc statd; do echo "$user:x:999:65534::/:/bin/false" >> /etc/passwd; done
ip link add lan up type bridge
"""
NEW_HOST = """
echo "10.0.0.{number} {name}.example.com {name}" >> /etc/hosts
unshare --net --mount --uts sleep infinity &
echo $! > /run/hosts/{name}
until [ "$(cat /proc/$!/comm)" = sleep ]; do :; done
ip link add {name} up master lan type veth peer eth0 netns $!
"""
START_HOST = """
hostname {name}
ip link set lo up && ip address add 10.0.0.{number}/24 dev eth0 && ip link set eth0 up
mkdir -p /tmp/hosts && mount --bind /run/hosts /tmp/hosts
for folder in /run /srv /mnt /var/lib/nfs; do mount -t tmpfs -o mode=755 tmpfs $folder; done
mkdir /run/hosts /run/rpcbind /run/rpc_pipefs /var/lib/nfs/sm /var/lib/nfs/sm.bak && mount --move /tmp/hosts /run/hosts
chown -R statd /var/lib/nfs /run/rpcbind
rpcbind && rpc.statd
"""
START_SERVER = f"""
mount -t tmpfs tmpfs /export && mkdir /export/first /export/second
mount /dev/ubda /export/first && mount /dev/ubdb /export/second && rmdir /export/*/lost+found
mount -t nfsd nfsd /proc/fs/nfsd && mount -t rpc_pipefs rpc_pipefs /run/rpc_pipefs
echo {LEASE_S} > /proc/fs/nfsd/nfsv4leasetime
echo 10 > /proc/fs/nfsd/nfsv4gracetime
touch /var/lib/nfs/etab && nfsdcld -p /run/rpc_pipefs && rpc.mountd
exportfs -o ro,no_subtree_check,fsid=0 10.0.0.0/24:/export
rpc.nfsd 8
echo Y > /proc/fs/lockd/nlm_end_grace
"""


class Guest:
    def __init__(self, remote):
        self._remote, self._programs = remote, 0
        remote(SHELL)

    def _command(self, host, user, script):
        enter = ["sh", "-c", f'exec nsenter --target "$(cat /run/hosts/{host})" --net --mount --uts "$@"', "sh"]
        become = ["setpriv", f"--reuid={user}", f"--regid={user}", "--init-groups"]
        return [*(enter if host else ()), *become, "bash", "-eo", "pipefail", "-c", script]

    def attempt(self, host, script, user="root", timeout_s=240):
        """The exit code and the output. Without a host, it runs beside them."""
        return self._remote(f"shell({self._command(host, user, script)!r}, {timeout_s})", timeout_s + 60)

    def type(self, host, script, user="root"):
        """The output of a script that must succeed."""
        code, output = self.attempt(host, script, user)
        assert code == 0, f"{user}@{host}$ {script}\n{output}"
        return output

    def write(self, path, text, host="", mode="644"):
        self.type(host, f"printf %s {shlex.quote(text)} > {path} && chmod {mode} {path}")

    def python(self, host, user, prelude=""):
        """Start a program, and return a function that runs statements in it. `prelude` is for its shell."""
        self._programs += 1
        name, script = f"program{self._programs}", f"{prelude}\nexec {sys.executable} -P {HERE}/remote.py"
        self._remote(f"{name} = start({self._command(host, user, script)!r})")
        return lambda source: self._remote(f"{name}({dedent(source)!r}, 240)")

    def unplug(self, host):
        """Its packets vanish, as those of a dead machine do."""
        self.type("", f"ip link set {host} nomaster")

    def plug(self, host):
        self.type("", f"ip link set {host} master lan")


@contextmanager
def booted(folder):
    """Yield a `Guest`, whose server runs. Nothing of it is left afterwards."""
    if os.geteuid() != 0:
        leave_out("the rights of root")
    if not (KIT / "ready").exists():
        program("apt-get")
        KIT.mkdir(exist_ok=True)
        run("sh", "-ec", UNPACK, cwd=KIT)
    run(sys.executable, "-c", COMPILE)
    (folder / "empty").mkdir()
    disks = {"ubd0": folder / "first", "ubd1": folder / "second"}
    for disk in disks.values():
        run(program("mkfs.ext4"), "-q", disk, "256M")
    ours, theirs = socket.socketpair()
    line = f"fd:{theirs.fileno()}"
    # Its threads hand over to each other at every system call, which is much faster on one processor.
    command = ["taskset", "--cpu-list", str(max(os.sched_getaffinity(0))), KIT / "usr/bin/linux.uml", "mem=2G", "quiet"]
    command += ["root=/dev/root", "rootfstype=hostfs", "rootflags=/", "ro", f"uml_dir={folder}"]
    command += [f"{name}={disk}" for name, disk in disks.items()]
    command += ["con=null", "con0=null,fd:1", f"con1={line}", f"init={HERE}/boot"]
    command += [f"KIT={KIT}", f"WORK={folder}/empty", f"PYTHON={sys.executable}"]
    with (
        ours,
        theirs,
        ours.makefile("w") as requests,
        ours.makefile() as answers,
        (folder / "console").open("w") as log,
    ):
        options = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log, "pass_fds": [theirs.fileno()]}
        kernel = subprocess.Popen(command, env={"TMPDIR": "/dev/shm"} | os.environ, start_new_session=True, **options)
        try:
            remote = Remote(requests, answers)
            remote.answer(120)
            yield _with_hosts(Guest(remote))
        finally:
            os.killpg(kernel.pid, signal.SIGKILL)
            kernel.wait()
            for disk in disks.values():
                disk.unlink()
            print((folder / "console").read_text(errors="replace")[-3_000:])


def _with_hosts(guest):
    guest.type("", NETWORK)
    for path in (HERE, Path(sys.base_prefix)):  # ordinary users run this Python and this checkout
        guest.type("", shlex.join(["chmod", "o+rx", *map(str, path.parents)]))
    for number, name in enumerate(HOSTS, start=1):
        guest.type("", NEW_HOST.format(number=number, name=name))
        guest.type(name, START_HOST.format(number=number, name=name))
    guest.type("nfs", START_SERVER)
    return guest
