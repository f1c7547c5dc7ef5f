"""A cluster in the guest, and programs that use it. `app` is also the operator's workstation.

The guest has neither systemd nor SSH, so two scripts stand in for them. It has one slow processor, so the nodes' timers
are patient.
"""

import json
import re
import sys
from functools import cached_property

from tests.architecture.checkout import ROOT as CHECKOUT
from tests.cluster_fixtures.pages import blocks
from tests.deploy.nfs.guest import HOSTS
from tests.programs import program
from tests.support.waiting import until

NODES = ("n1", "n2", "n3")
ROOT = "/srv/uploads"
SCRATCH = "/srv/scratch/root"
"""It has no trash, and lies below its mount point."""
POINTS = {"first": ROOT, "second": "/srv/scratch"}
USER = "garbagetruck"
SECTION = (CHECKOUT / "docs/operations/deploy/nfs.md").read_text()
EXPORT, ADVISED = re.search(r"/24\((.*),root_squash\)", SECTION)[1], re.search(r"vers=4.2,(\S+)", SECTION)[1]
PATIENCE_S = 150

SSH = """#!/bin/sh
while [ "${1#-}" != "$1" ]; do [ "$1" = -o ] && shift; shift; done
exec nsenter --target "$(cat "/run/hosts/${1%%.*}")" --net --mount --uts sh -c "$2"
"""
SYSTEMCTL = """#!/bin/sh
runs() { pid=$(cat /run/node.pid 2> /dev/null) && [ -e "/proc/$pid/exe" ]; }
case $* in *stop* | *restart*) ! runs || kill "$pid"; while runs; do sleep 0.1; done ;; esac
case $* in
*is-active*garbagetruck) runs ;;
*enable* | *start*)
    setsid setpriv --reuid=garbagetruck --regid=garbagetruck --init-groups /opt/garbagetruck/bin/garbagetruck \\
        serve --config /etc/garbagetruck/node.toml < /dev/null >> /run/node.log 2>&1 &
    echo $! > /run/node.pid
esac
"""
MACHINE = """
mkdir -p /run/systemd/system /etc/garbagetruck /var/lib/garbagetruck /etc/systemd/system
mkdir /srv/uploads /srv/scratch /mnt/uploads
for each in /etc/garbagetruck /var/lib/garbagetruck /etc/systemd/system; do mount -t tmpfs -o mode=755 tmpfs $each; done
"""
SHELL = """
cd /var/tmp
export PATH=/opt/stand-ins:/opt/garbagetruck/bin:$PATH GARBAGETRUCK_TIMEOUT=60s
if [ -r production/operator.env ]; then . production/operator.env
elif [ -r /etc/garbagetruck/app.env ]; then set -a; . /etc/garbagetruck/app.env; set +a
else export GARBAGETRUCK_ENDPOINTS=n1:7101,n2:7101,n3:7101
fi
"""
PATIENT_RAFT = """
[clock]
step = "2s"
probe_interval = "1s"

[raft]
heartbeat = "1s"
election_timeout_min = "4s"
election_timeout_max = "6s"
leader_fallback = "6s"
connection_timeout = "15s"
"""
PLAIN_NODE = f"""{PATIENT_RAFT}insecure_plaintext = true
segment_bytes = 1048576
free_bytes_alarm = 0

[access]
insecure = true

[handlers.file]
roots = ["{ROOT}"]
directories = true
default_root = true
trash = "7d"

[handlers.scratch]
kind = "file"
roots = ["{SCRATCH}"]
directories = true
trash = "0s"

[cluster]
id = "nfs"
initial_grace_min = "2s"
"""
MEMBER = """
[[cluster.members]]
id = "{0}"
api = "{0}:7101"
http = "{0}:7201"
raft = "{0}:7301"
peer = "{0}:7501"
"""


class Site:
    def __init__(self, guest, version):
        self.guest, self.version = guest, version
        guest.type("", f"mkdir -p /opt/stand-ins && ln -sfn {sys.prefix} /opt/garbagetruck")
        guest.type("", f"useradd --uid 10001 --user-group {USER}")
        guest.write("/opt/stand-ins/ssh", SSH, mode="755")
        guest.write("/opt/stand-ins/systemctl", SYSTEMCTL, mode="755")
        for host in HOSTS:
            guest.type(host, MACHINE)
        guest.type("nfs", f"chown {USER}: /export/*/ && chmod 2770 /export/*/")
        self.export()

    def export(self, squash="root_squash"):
        for disk in ("first", "second"):
            self.guest.type("nfs", f"exportfs -o {EXPORT},{squash} 10.0.0.0/24:/export/{disk}")

    def mount(self, host, options="", disk="first", point=None):
        source = f"nfs:/export/{disk}" if self.version == "3" else f"nfs:/{disk}"
        self.guest.type(host, f"mount -t nfs -o vers={self.version},{options} {source} {point or POINTS[disk]}")

    def type(self, script, host="app", user="root"):
        return self.guest.type(host, SHELL + script, user)

    def attempt(self, script, host="app", user="root"):
        return self.guest.attempt(host, SHELL + script, user)

    def found(self):
        """Three nodes without TLS, which start much sooner than those of `send`. Only `app` has default options."""
        self.guest.type("nfs", "mkdir /export/second/root", USER)
        for host in (*NODES, "app"):
            for disk in POINTS:
                self.mount(host, "" if host == "app" else ADVISED, disk)
        for node in NODES:
            own = f'[node]\nid = "{node}"\ndata_dir = "/var/lib/garbagetruck"\n'
            self.guest.write("/etc/garbagetruck/node.toml", own + PLAIN_NODE + "".join(map(MEMBER.format, NODES)), node)
            self.type(f"chown {USER} /var/lib/garbagetruck", node)
            self.type("garbagetruck serve --config /etc/garbagetruck/node.toml --bootstrap --init-only", node, USER)
        for node in NODES:
            self.type("systemctl start garbagetruck", node)

    def follow(self, page, heading, hosts=("app",), part=slice(None)):
        """Type each of a section's commands on all of these hosts, but those of the product on the workstation."""
        commands = [each for block in blocks(page) if block.heading == heading for each in block.commands][part]
        assert commands, f"{page} has no commands under {heading}"
        for command in commands:
            for host in ("app",) if "garbagetruck " in command else hosts:
                self.type(command, host)

    def program(self, host="app"):
        """A Python program of the nodes' user, with `gt`, `os`, `time`, `Path`, and a `stack` for open blocks."""
        run = self.guest.python(host, USER, SHELL)
        run("import contextlib, os, time, garbagetruck as gt; from pathlib import Path")
        run("stack = contextlib.ExitStack()")
        return run

    def node_js(self, source, host="app"):
        """The output of a Node.js program, whose variable `gt` is the client."""
        self.guest.write("/var/tmp/program.js", f"const gt = require('{CHECKOUT}/client/node');\n{source}")
        return self.type(f"NODE_PATH={sys.prefix}/node/node_modules {program('node')} program.js", host, USER)

    @cached_property
    def _command_line(self):
        """A process for each command would take seconds."""
        run = self.guest.python("app", "root", SHELL)
        run("from typer.testing import CliRunner; from garbagetruck.cli.app import app")
        return run

    def ask_status(self, *flags):
        """The exit code, the standard output, and all output."""
        return self._command_line(f"r = CliRunner().invoke(app, {['status', *flags]}); r.exit_code, r.stdout, r.output")

    def status(self):
        return json.loads(self.ask_status("-o", "json")[1] or "{}")

    def leader(self):
        return self.until(lambda: self.status().get("leader")).partition(".")[0]

    def until_healthy(self):
        self.until(lambda: self.ask_status("--strict")[0] == 0)

    def until_warned(self, *phrases):
        """The text of `status`, once it has all of these."""
        return self.until(lambda: (said := self.ask_status()[2]) and all(each in said for each in phrases) and said)

    def until(self, condition):
        return until(condition, PATIENCE_S, period_s=0.5)

    def on_server(self, path):
        """What the server's disk has at a client's path: a file's text, a folder's names, or None."""
        (there,) = (path.replace(point, f"/export/{disk}") for disk, point in POINTS.items() if path.startswith(point))
        code, output = self.guest.attempt("nfs", f"if [ -d {there} ]; then ls -A {there}; else cat {there}; fi")
        return None if code else output

    def until_gone(self, path):
        self.until(lambda: self.on_server(path) is None)

    def signal(self, node, name):
        self.guest.type(node, f"kill -{name} $(cat /run/node.pid)")

    def print_logs(self):
        print(self.ask_status("--timeout", "5s")[2])
        for host in NODES:
            print(host, self.guest.attempt(host, "grep -v raft_ /run/node.log | tail -n 8")[1])
