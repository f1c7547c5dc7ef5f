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
import stat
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

COMMAND = str(Path(sys.executable).with_name("garbagetruck"))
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
        if re.match(r"export |\w+\(\)", command):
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

    def put(self, node, path, text):
        self.path(node, path).parent.mkdir(parents=True, exist_ok=True)
        self.path(node, path).write_text(self.local(text, node))

    def launch(self, node, arguments, variables):
        variables = {name: self.local(value, node) for name, value in variables.items()}
        with (self.folder / f"{node}.log").open("ab") as log:
            command = [COMMAND, *(self.local(each, node) for each in arguments)]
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
    """All processes have the test's user. The sticky bit marks a file that `chown` gave to the node's user."""

    page = "docs/operations/production.md"
    spellings = (
        (r"cluster\.toml > node\.toml", "cluster.toml | sed -f {folder}/$node/local.sed > node.toml"),
        (r"ssh root@\$node\.example\.com 'cd (.*)'", r"(cd {folder}/$node\1)"),
        (r"root@\$node\.example\.com:", "{folder}/$node"),
        (r"\$node\.example\.com", "{net}${{node#n}}"),
        (r"n(\d)\.example\.com", r"{net}\1"),
        (r"\bscp ", "cp "),
        (r"\bchown -h garbagetruck: ", "chmod +t "),
        (r"runuser -u \w+ -- |-o garbagetruck -g garbagetruck ", ""),
    )

    def __init__(self, folder, database):
        super().__init__(folder)
        self.spellings += ((r"garbagetruck@db\.example\.com", database),)
        self.uploads.mkdir()
        (self._preparation,) = (each.commands for each in blocks(self.page) if each.heading == "Prepare each machine")

    def prepare(self, *nodes):
        """Make new machines, with the page's folders. test_image.py runs all commands of that section."""
        (folders,) = (each for each in self._preparation if each.startswith("install -d"))
        for node in nodes:
            shutil.rmtree(self.folder / node, ignore_errors=True)
            self.reader.run(self.local(folders, node))
            (self.folder / node / "local.sed").write_text(
                f"s#n\\([0-9]\\)\\.example\\.com#{self.net}\\1#\n"
                f"s#\\(\\[::\\]\\|127\\.0\\.0\\.1\\):7\\([0-9]01\\)\\b#{self.address(node)}:7\\2#\n"
                f"s#/var/lib/garbagetruck\\|/etc/garbagetruck#{self.folder / node}&#\n"
                f"s#/srv/uploads#{self.uploads}#\n"
            )

    def type(self, command, node=None):
        if command.startswith("/opt/garbagetruck/bin/pip "):
            assert command in self._preparation
            return ""
        if node and not command.startswith("chown "):
            config = self.path(node, CONFIG)
            assert set(re.findall(r'"(\S+):7\d01"', config.read_text())) <= {self.net + each for each in "12345"}
            files = [each for each in config.parent.iterdir() if each.is_file()]
            assert [each for each in files if not each.stat().st_mode & stat.S_ISVTX] == [], "root owns these"
        return super().type(command, node)

    def play(self, words, node):
        service, (_, *verb, name) = unit(), words
        assert name == "garbagetruck"
        if verb in (["stop"], ["restart"]):
            self.stop(node, service["KillSignal"], int(service["TimeoutStopSec"]))
        else:
            assert verb in (["start"], ["enable", "--now"])
        if verb != ["stop"]:
            self._start(node, service)

    def _start(self, node, service):
        name = secrets.token_hex()
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notices:
            notices.bind(f"\0{name}")
            notices.settimeout(int(service["TimeoutStartSec"]))
            variables = {"NOTIFY_SOCKET": f"@{name}", "WATCHDOG_USEC": f"{service['WatchdogSec']}000000"}
            self.processes[node] = self.launch(node, service["ExecStart"].split()[1:], variables)
            while b"READY=1" not in notices.recv(4_096):
                pass


class Compose(Site):
    page = "docs/operations/deploy/compose.md"
    spellings = (
        (r"localhost:760(\d)", r"{net}\1:7601"),
        (r"\bn(\d):7", r"{net}\1:7"),
        (r",n(\d)", r",{net}\1"),
    )

    def play(self, words, node):
        project = yaml.safe_load((self.desk / "compose.yaml").read_text())
        services = project["services"]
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
        mounts = {each["target"]: self.desk / each["source"] for each in service["volumes"][1:]}
        self.put(node, CONFIG, mounts[CONFIG].read_text())
        shutil.copytree(mounts["/run/secrets"], self.path(node, "/run/secrets"), dirs_exist_ok=True)
        return self.launch(node, arguments, {"GARBAGETRUCK_SERVE_CONFIG": CONFIG, **service["environment"]})

    def _stop(self, node, service):
        self.stop(node, service["stop_signal"], parse_duration_ms(service["stop_grace_period"]) / 1_000)

    def _until_healthy(self, node, check):
        def healthy():
            assert self.processes[node].poll() is None
            with self.launch(node, check["test"][2:], {}) as probe:
                with suppress(subprocess.TimeoutExpired):
                    probe.wait(parse_duration_ms(check["timeout"]) / 1_000)
                probe.kill()
            return probe.returncode == 0

        until(healthy, parse_duration_ms(check["start_period"]) / 1_000, period_s=2)
