"""A stand-in for systemd and `send`, which follows a page with plain processes.

Each node has a loopback address and a folder in place of its machine. Its command comes from the unit.
"""

import os
import re
import secrets
import shutil
import socket
import subprocess
import sys
from pathlib import Path

from tests.architecture.checkout import ROOT
from tests.cluster_fixtures.pages import Reader, blocks
from tests.deploy.files import CONFIG, unit
from tests.support.waiting import until

OWN_PATHS = re.compile(r"(?<!\w)/(etc/garbagetruck|run/secrets|var/lib/garbagetruck)")


class Systemd:
    """The production page's three machines and the operator's workstation, for tests that reach into them.

    `machines.py` runs the real `send`.
    """

    page = "docs/manual/production.md"
    founders = ("n1", "n2", "n3")

    def __init__(self, folder, database):
        self.folder = folder
        self.desk = folder / "desk"
        self.operator = self.desk / "production"
        """The folder with the tokens and `tls`."""
        self.uploads = self.desk / "uploads"
        self.uploads.mkdir(parents=True)
        self.net = f"127.{1 + secrets.randbelow(250)}.{secrets.randbelow(250)}.1"
        """A node's address is this, followed by the last digit of its name."""
        self.spellings = (
            (r"n(\d)\.example\.com", rf"{self.net}\1"),
            (r"sudo (-u \w+ )?", ""),
            (r"garbagetruck@db\.example\.com", database),
        )
        """Patterns of the page, with their replacements."""
        self.endpoints = ",".join(f"{self.address(node)}:7601" for node in self.founders)
        self.reader = Reader(self.desk, self.endpoints)
        self.processes = {}
        self.definitions = []

    def close(self):
        for node in list(self.processes):
            self.kill(node)
        for log in sorted(self.folder.glob("*.log")):
            print(log.name, log.read_text()[-2_000:])

    def follow(self, heading, *, page=None, part=slice(None), **renamed):
        """Run a section's blocks, or a `part` of them. One that begins with `# on n1, n2` runs on those machines.

        `n1="n2"` repeats the steps for another node.
        """

        def rename(text):
            return re.sub(r"\bn\d\b", lambda found: renamed.get(found[0], found[0]), text)

        page = page or self.page
        lines = (ROOT / page).read_text().splitlines()
        section = [block for block in blocks(page) if block.heading == heading][part]
        assert section, f"{page} has no commands under {heading}"
        output = ""
        for block in section:
            machines = re.fullmatch("# on (.*)", lines[int(block.place.split(":")[1])])
            for node in rename(machines[1]).split(", ") if machines else [None]:
                output += "".join(self.type(rename(command), node) for command in block.commands)
        return output

    def type(self, command, node=None):
        print("$", command)
        if found := re.fullmatch(r"sh production/send (?:(--\w+) )?(?:n\d\.example\.com ?)+", command):
            return "".join(self._send(found[1], each) for each in re.findall(r"\bn\d", command))
        if command.startswith("sudo systemctl "):
            assert command == "sudo systemctl enable --now garbagetruck"
            return self._start(node)
        assert not re.match("(systemctl|docker|helm|kubectl) ", command), f"no stand-in for {command}"
        if re.match(r"export |\. |\w+\(\)", command):
            self.definitions.append(self.local(command))
        elif not command.startswith("sudo chown "):
            return self.reader.run(*([] if node else self.definitions), self.local(command, node))
        return ""

    def address(self, node):
        return self.net + node[-1]

    def path(self, node, path):
        return self.folder / node / path.lstrip("/")

    def local(self, text, node=None):
        """`text` with this site's addresses and paths, as `node` sees them."""
        for pattern, replacement in self.spellings:
            text = re.sub(pattern, replacement, text)
        if node:
            text = OWN_PATHS.sub(lambda found: str(self.path(node, found[0])), text)
            text = re.sub(r"(\[::\]|(?<!@)127\.0\.0\.1)(?=:)", self.address(node), text)
        hosts = re.findall(r"([\w.$-]+):7\d0\d\b", text)
        assert all(host.startswith((self.net, "$")) for host in hosts), f"{hosts} are not all on loopback"
        return text.replace("/srv/uploads", str(self.uploads)).replace("/srv/scratch", str(self.desk / "scratch"))

    def mount(self, node, source, path):
        """Give a node a copy of a file or folder. A configuration in it gets this site's addresses and paths."""
        target = self.path(node, path)
        target.parent.mkdir(parents=True, exist_ok=True)
        if source.is_dir():
            shutil.copytree(source, target, dirs_exist_ok=True)
            source, target = source / "node.toml", target / "node.toml"
        if source.exists():
            target.write_text(self.local(source.read_text(), node))

    def launch(self, node, arguments, variables):
        variables = {name: self.local(value, node) for name, value in variables.items()}
        with (self.folder / f"{node}.log").open("ab") as log:
            command = [Path(sys.executable).with_name("garbagetruck"), *(self.local(each, node) for each in arguments)]
            return subprocess.Popen(
                command,
                env=os.environ | variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def kill(self, node):
        with self.processes.pop(node) as process:
            process.kill()

    def wipe(self, *nodes):
        for node in nodes:
            shutil.rmtree(self.folder / node)

    def _send(self, mode, node):
        self.type("garbagetruck init production")
        host = self.address(node)
        self.mount(node, self.operator / host, "/etc/garbagetruck")
        if mode:
            self.type(f"garbagetruck serve --config {CONFIG} {mode} --init-only", node)
            self._start(node)
            (self.operator / host / "founder").unlink(missing_ok=True)
        if mode == "--join":
            addresses = f"--api {host}:7601 --http {host}:7201 --raft {host}:7301 --peer {host}:7501"
            self.type(f"garbagetruck member add {host} {addresses}")
        return ""

    def _start(self, node):
        """As with the unit's `Type=notify`, this returns once the node listens."""

        def listens():
            assert self.processes[node].poll() is None, f"{node} has ended by itself"
            with socket.socket() as probe:
                return probe.connect_ex((self.address(node), 7601)) == 0

        self.processes[node] = self.launch(node, unit()["ExecStart"].split()[1:], {})
        until(listens, period_s=0.1)
        return ""
