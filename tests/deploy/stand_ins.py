"""Stand-ins for systemd and Docker, which follow a page with plain processes.

Commands, variables, mounts, probes, signals and timeouts come from the deployment's files. Each node has a loopback
address and a folder in place of its machine. A node that ends by itself, or needs SIGKILL, fails the test.
"""

import os
import re
import secrets
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import yaml

from garbagetruck.base.durations import parse_duration_ms
from tests.architecture.checkout import ROOT
from tests.cluster_fixtures.pages import Reader, blocks
from tests.deploy.files import CONFIG, unit
from tests.support.waiting import until

OWN_PATHS = re.compile(r"(?<!\w)/(etc/garbagetruck|run/secrets|var/lib/garbagetruck)")


class Site:
    """The machines of one deployment, and the operator's workstation."""

    page: str
    founders = ("n1", "n2", "n3")
    has_trash = True
    spellings: tuple
    """Patterns with their replacements. A node's address is `{net}` and the last digit of its name."""

    def __init__(self, folder):
        self.folder, self.desk = folder, folder / "desk"
        self.uploads = self.desk / "uploads"
        self.operator = self.desk
        """The folder with the tokens and `tls`."""
        self.desk.mkdir()
        self.net = f"127.{1 + secrets.randbelow(250)}.{secrets.randbelow(250)}.1"
        self.endpoints = ",".join(f"{self.address(node)}:7601" for node in self.founders)
        self.reader = Reader(self.desk, self.endpoints)
        self.processes, self.definitions, self.stopped = {}, [], []
        self._followed = set()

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
        self._followed |= {block.place for block in section}
        output = ""
        for block in section:
            machines = re.fullmatch("# on (.*)", lines[int(block.place.split(":")[1])])
            for node in rename(machines[1]).split(", ") if machines else [None]:
                output += "".join(self.type(rename(command), node) for command in block.commands)
        return output

    def unread(self, page=None):
        """The headings of the page's blocks that were not run."""
        return {block.heading for block in blocks(page or self.page) if block.place not in self._followed}

    def type(self, command, node=None):
        print("$", command)
        if re.match(r"export |\. |\w+\(\)", command):
            self.definitions.append(self.local(command))
        elif re.match("(systemctl|docker|helm|kubectl) ", command):
            self.play(shlex.split(command), node)
        elif not command.startswith("sudo chown "):
            return self.reader.run(*([] if node else self.definitions), self.local(command, node))
        return ""

    def play(self, words, node):
        raise NotImplementedError

    def address(self, node):
        return self.net + node[-1]

    def path(self, node, path):
        return self.folder / node / path.lstrip("/")

    def local(self, text, node=None):
        """`text` with this site's addresses and paths, as `node` sees them."""
        for pattern, replacement in self.spellings:
            text = re.sub(pattern, replacement.format(net=self.net, folder=self.folder), text)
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

    def launch(self, node, arguments, variables, program="garbagetruck"):
        variables = {name: self.local(value, node) for name, value in variables.items()}
        with (self.folder / f"{node}.log").open("ab") as log:
            command = [Path(sys.executable).with_name(program), *(self.local(each, node) for each in arguments)]
            return subprocess.Popen(
                command,
                env=os.environ | variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def stop(self, node, signal_name, timeout_s, code=0):
        assert self.processes[node].poll() is None, f"{node} has ended by itself"
        self.processes[node].send_signal(signal.Signals[signal_name])
        assert self.processes[node].wait(timeout_s) == code
        del self.processes[node]
        self.stopped.append(node)

    def kill(self, node):
        with self.processes.pop(node) as process:
            process.kill()


class Systemd(Site):
    """The production page's three machines, for tests that reach into them. `machines.py` runs the real `send`."""

    page = "docs/operations/production.md"
    spellings = ((r"n(\d)\.example\.com", r"{net}\1"), (r"sudo (-u \w+ )?", ""))

    def __init__(self, folder, database):
        super().__init__(folder)
        self.spellings += ((r"garbagetruck@db\.example\.com", database),)
        self.operator = self.desk / "production"
        self.uploads.mkdir()

    def wipe(self, *nodes):
        for node in nodes:
            shutil.rmtree(self.folder / node)

    def type(self, command, node=None):
        if found := re.fullmatch(r"sh production/send (?:(--\w+) )?(?:n\d\.example\.com ?)+", command):
            return "".join(self._send(found[1], each) for each in re.findall(r"\bn\d", command))
        if command.startswith("sudo systemctl "):
            assert command == "sudo systemctl enable --now garbagetruck"
            return self._start(node)
        return super().type(command, node)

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


class Compose(Site):
    page = "docs/operations/deploy/compose.md"
    spellings = ((r"localhost:760(\d)", r"{net}\1:7601"), (r"(?<!data/)\bn(\d)\b", r"{net}\1"))

    def __init__(self, folder):
        super().__init__(folder)
        self.operator = self.desk / "truck"

    def play(self, words, node):
        text, dotenv = (self.desk / "compose.yaml").read_text(), self.desk / ".env"
        variables = dict(re.findall("(.*?)=(.*)", dotenv.read_text())) if dotenv.exists() else {}
        project = yaml.safe_load(re.sub(r"\$\{(\w+)(?::-(.*?)|:.*?)?\}", lambda x: x[2] or variables[x[1]], text))
        profiles = {None, variables.get("COMPOSE_PROFILES")}
        services = {
            name: each for name, each in project["services"].items() if each.get("profiles", [None])[0] in profiles
        }
        match words[1:]:
            case ["compose", "run", "--rm", node, *arguments]:
                assert self._container(node, services[node], arguments).wait() == 0
            case ["compose", "up", *flags]:
                nodes = [each for each in flags if each in services] or services
                for each in nodes:
                    if "--force-recreate" in flags:
                        self._stop(each, services[each])
                    self.processes[each] = self._container(each, services[each], services[each]["command"])
                for each in nodes if "--wait" in flags else ():
                    self._until_healthy(each, services[each]["healthcheck"])
            case ["compose", "rm", "--stop", "--force", node]:
                self._stop(node, services[node])
            case ["volume", "rm", volume]:
                shutil.rmtree(self.folder / volume.removeprefix(f"{project['name']}_"))
            case _:
                raise AssertionError(f"no stand-in for {words}")

    def _container(self, node, service, arguments):
        for each in (volume for volume in service["volumes"] if isinstance(volume, dict)):
            source, target = self.desk / self.local(each["source"]), self.path(node, each["target"])
            assert source.exists(), "Docker refuses a missing folder"
            if each.get("read_only"):
                self.mount(node, source, each["target"])
            elif OWN_PATHS.match(each["target"]) and not target.is_symlink():
                target.parent.mkdir(parents=True, exist_ok=True)
                target.symlink_to(source)
        return self.launch(node, arguments, {"GARBAGETRUCK_SERVE_CONFIG": CONFIG, **service.get("environment", {})})

    def _stop(self, node, service):
        self.stop(node, service["stop_signal"], parse_duration_ms(service["stop_grace_period"]) / 1_000)

    def _until_healthy(self, node, check):
        def healthy():
            assert self.processes[node].poll() is None
            with self.launch(node, check["test"][2:], {}, check["test"][1]) as probe:
                with suppress(subprocess.TimeoutExpired):
                    probe.wait(parse_duration_ms(check["timeout"]) / 1_000)
                probe.kill()
            return probe.returncode == 0

        until(healthy, parse_duration_ms(check["start_period"]) / 1_000, period_s=2)


class HandMadeCompose(Compose):
    """Today's compose.yaml and node.toml, with the commands of a release."""

    page = "tests/deploy/released/23adda1e/compose.md"
    spellings = ((r"localhost:760(\d)", r"{net}\1:7601"), (r"\bn(\d):7", r"{net}\1:7"), (r",n(\d)", r",{net}\1"))

    def __init__(self, folder):
        super().__init__(folder)
        self.operator = self.desk
