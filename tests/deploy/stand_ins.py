"""Stand-ins for systemd, Docker and Kubernetes, which follow a page with plain processes.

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
import time
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import yaml

from garbagetruck.durations import parse_duration_ms
from tests.architecture.checkout import ROOT
from tests.cluster_fixtures.pages import Reader, blocks
from tests.deploy.files import instructions, rendered, unit
from tests.support.waiting import until

COMMAND = str(Path(sys.executable).with_name("garbagetruck"))
IMAGE = dict(instructions("image"))
CONFIG = re.search(r"GARBAGETRUCK_SERVE_CONFIG=(\S+)", IMAGE["ENV"])[1]
OWN_PATHS = re.compile(r"(?<!\w)/(etc/garbagetruck|etc/secrets|run/secrets|run/lease|var/lib/garbagetruck)")


class Site:
    """The machines of one deployment, and the operator's workstation."""

    page: str
    founders = ("n1", "n2", "n3")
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
        self.unread = {block.heading for block in blocks(self.page)}

    def close(self):
        for node in list(self.processes):
            self.kill(node)
        for log in sorted(self.folder.glob("*.log")):
            print(log.name, log.read_text()[-2_000:])

    def follow(self, heading, on=None):
        """Run the blocks of a section. A block that begins with `# on n1, n2` runs on those machines, or on `on`."""
        lines = (ROOT / self.page).read_text().splitlines()
        section = [block for block in blocks(self.page) if block.heading == heading]
        assert section, f"{self.page} has no commands under {heading}"
        self.unread.discard(heading)
        for block in section:
            machines = re.fullmatch("# on (.*)", lines[int(block.place.split(":")[1])])
            for node in (on or machines[1]).split(", ") if machines else [None]:
                for command in block.commands:
                    self.type(command, node)

    def type(self, command, node=None):
        print("$", command)
        if re.match(r"export |\w+\(\)", command):
            self.definitions.append(self.local(command))
        elif re.match("(systemctl|docker|helm|kubectl) ", command):
            self.play(shlex.split(command), node)
        elif not re.match("(sudo )?chown ", command):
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
            text = re.sub(r"(0\.0\.0\.0|127\.0\.0\.1)(?=:)", self.address(node), text)
        hosts = re.findall(r"([\w.$-]+):7\d0\d\b", text)
        assert all(host.startswith((self.net, "$")) for host in hosts), f"{hosts} are not all on loopback"
        return text.replace("/srv/uploads", str(self.uploads))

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
    page = "docs/production.md"
    spellings = (
        (r"root@\$node\.example\.com:", "{folder}/$node"),
        (r"\$node\.example\.com", "{net}${{node#n}}"),
        (r"n(\d)\.example\.com", r"{net}\1"),
        (r"\bscp ", "cp "),
        (r"runuser -u \w+ -- ", ""),
    )

    def prepare(self, *nodes):
        """Make new machines. test_image.py runs this section's real commands."""
        self.unread.discard("Prepare each machine")
        self.uploads.mkdir(exist_ok=True)
        for node in nodes:
            shutil.rmtree(self.folder / node, ignore_errors=True)
            self.path(node, CONFIG).parent.mkdir(parents=True)

    def type(self, command, node=None):
        if node:
            self.put(node, CONFIG, self.path(node, CONFIG).read_text())
        return super().type(command, node)

    def play(self, words, node):
        service = unit()
        if words[1:] == ["restart", "garbagetruck"]:
            self.stop(node, service["KillSignal"], int(service["TimeoutStopSec"]))
        else:
            assert words[1:] == ["enable", "--now", "garbagetruck"]
        name = secrets.token_hex()
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notices:
            notices.bind(f"\0{name}")
            notices.settimeout(int(service["TimeoutStartSec"]))
            variables = {"NOTIFY_SOCKET": f"@{name}", "WATCHDOG_USEC": f"{service['WatchdogSec']}000000"}
            self.processes[node] = self.launch(node, service["ExecStart"].split()[1:], variables)
            while b"READY=1" not in notices.recv(4_096):
                pass


class Compose(Site):
    page = "docs/deploy/compose.md"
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


class Kubernetes(Site):
    page = "docs/deploy/helm.md"
    founders = ("truck-0", "truck-1", "truck-2")
    spellings = (
        (r"truck-(\d|%s|\$1)\.truck-members\.default\.svc(\.cluster\.local)?", r"{net}\1"),
        ("localhost:", "{net}0:"),
    )

    def __init__(self, folder):
        super().__init__(folder)
        self.uploads.mkdir()
        self.values, self.volumes, self.spec = [], {}, {}

    def play(self, words, node):
        match words:
            case ["helm", verb, release, chart, *flags]:
                self._apply(verb, release, chart, flags)
            case ["kubectl", "create", "secret", "generic", name, "--from-file", folder]:
                self.volumes["secret", name] = {path.name: path.read_text() for path in (self.desk / folder).iterdir()}
            case ["kubectl", "rollout", "restart", "statefulset/truck"]:
                self._roll()
            case ["kubectl", "rollout", "status", "statefulset/truck"]:
                self._until_available(*self._pods())
            case ["kubectl", "delete", claim, pod]:
                node = pod.removeprefix("pod/")
                assert claim == f"pvc/{self.spec['volumeClaimTemplates'][0]['metadata']['name']}-{node}"
                shutil.rmtree(self.folder / node)
                self._start(node)
            case _:
                assert words == ["kubectl", "port-forward", "pod/truck-0", "7601", "&"]

    def container(self, node, pod, container):
        """Start a container of a pod, whose name also serves as its uid."""
        volumes = {each["name"]: each for each in pod["volumes"]}
        for mount in container["volumeMounts"]:
            match volumes.get(mount["name"]):
                case {"secret": {"secretName": name}}:
                    files = self.volumes["secret", name]
                case {"configMap": {"name": name}}:
                    files = self.volumes["configMap", name]
                case _:
                    files = {}
            self.path(node, mount["mountPath"]).mkdir(parents=True, exist_ok=True)
            for name, text in files.items():
                self.put(node, f"{mount['mountPath']}/{name}", text)
        variables = {"GARBAGETRUCK_SERVE_CONFIG": CONFIG}

        def expand(text):
            return re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], text)

        for each in container["env"]:
            variables[each["name"]] = expand(each.get("value", node))
        return self.launch(node, map(expand, container["args"]), variables)

    def _apply(self, verb, release, chart, flags):
        kept = self.values if "--reuse-values" in flags else []
        self.values = kept + [each for each in flags if each not in {"--wait", "--reuse-values"}]
        upgrade = f"--is-upgrade={verb == 'upgrade'}"
        objects = rendered(release, chart, "--namespace=default", upgrade, *self.values, cwd=self.desk)
        before, self.spec = self.spec, objects["StatefulSet", release]["spec"]
        self.volumes["configMap", release] = objects["ConfigMap", release]["data"]
        for node in self._pods():
            if node not in self.processes:
                self._start(node)
                if self.spec["podManagementPolicy"] != "Parallel":
                    self._until_available(node)
        if before and before["template"] != self.spec["template"]:
            self._roll()
        if "--wait" in flags:
            self._until_available(*self._pods())

    def _pods(self):
        return [f"truck-{number}" for number in range(self.spec["replicas"])]

    def _start(self, node):
        pod = self.spec["template"]["spec"]
        for container in pod.get("initContainers", ()):
            assert self.container(node, pod, container).wait() == 0
        self.processes[node] = self.container(node, pod, pod["containers"][0])

    def _roll(self):
        assert self.spec["updateStrategy"] == {"type": "RollingUpdate"}
        for node in reversed(self._pods()):
            self.stop(node, IMAGE["STOPSIGNAL"], self.spec["template"]["spec"]["terminationGracePeriodSeconds"])
            self._start(node)
            self._until_available(node)
            time.sleep(self.spec["minReadySeconds"])

    def _until_available(self, *nodes):
        (container,) = self.spec["template"]["spec"]["containers"]
        ports = {each["name"]: each["containerPort"] for each in container["ports"]}

        def passes(node, probe):
            assert self.processes[node].poll() is None
            port = ports[probe["httpGet"]["port"]]
            with closing(HTTPConnection(self.address(node), port, timeout=probe["timeoutSeconds"])) as connection:
                try:
                    connection.request("GET", probe["httpGet"]["path"])
                    return connection.getresponse().status == 200
                except OSError:
                    return False

        startup = container["startupProbe"]
        probes = (startup, container["livenessProbe"], container["readinessProbe"])
        timeout_s = startup["periodSeconds"] * startup["failureThreshold"]
        until(lambda: all(passes(node, probe) for node in nodes for probe in probes), timeout_s, period_s=0.2)
