"""A stand-in for the scheduler, the kubelet and DNS. It runs the pods of a real control plane.

A container runs its real command as its user, on a read-only root with its volumes. Every image is this checkout.
Each new pod gets a network namespace and new addresses, and its name leads to one of them. Readiness comes from
the pod's own probes. Only tests that are `isolated` may use it, because it changes the network and /etc/hosts.
"""

import base64
import functools
import itertools
import json
import os
import re
import secrets
import shutil
import signal
import ssl
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from datetime import UTC, datetime
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path

from tests.architecture.checkout import ROOT
from tests.deploy.files import CONFIG, IMAGE, run
from tests.programs import leave_out, program

IPV4, IPV6 = "10.96.0.", "fd00::"
API_HOST = f"{IPV4}1"
"""The address of the Service `kubernetes`, which the API server's certificate has."""
POLL_S = 0.3
RESTART_DELAY_S = 3
PODS_MAX = 16
PROGRAM = ("sh", "-c", "trap exit TERM; sleep infinity & wait")
"""Stands in for the image of an application."""
INSIDE = "GARBAGETRUCK_TEST_ISOLATED"
SHARED = ("/usr", "/bin", "/lib", "/lib64", "/etc/hosts", "/etc/nsswitch.conf", "/etc/ld.so.cache", "/etc/alternatives")


def isolated(test):
    """Run the test again, with a network, mounts and processes of its own. They all end with it."""

    @functools.wraps(test)
    def outside(tmp_path):
        if INSIDE in os.environ:
            return test(tmp_path)
        if os.geteuid() != 0:
            leave_out("the rights of root")
        for name in ("helm", "kubectl", "kube-apiserver", "kube-controller-manager", "etcd", "bwrap", "ip"):
            program(name)
        unshare = (program("unshare"), "--net", "--pid", "--mount-proc", "--kill-child")
        again = (sys.executable, "-m", "pytest", "-s", f"{test.__code__.co_filename}::{test.__name__}")
        done = subprocess.run([*unshare, *again, f"--basetemp={tmp_path}"], env=os.environ | {INSIDE: "1"}, check=False)
        assert done.returncode == 0, "the captured output has the failure"
        return None

    return outside


def make_network(folder):
    """A bridge for the pods, and an empty /etc/hosts. Nothing leads out of this network."""
    assert INSIDE in os.environ
    (folder / "hosts").write_text("127.0.0.1 localhost\n")
    (folder / "hosts").chmod(0o644)
    run("mount", "--bind", folder / "hosts", "/etc/hosts")
    _ip(
        "link set lo up",
        "link add name pods address 02:00:00:00:00:01 type bridge",
        f"address add {API_HOST}/24 dev pods",
        f"address add {IPV6}1/64 dev pods nodad",
        "link set pods up",
    )


def _ip(*commands, enter=()):
    run(*enter, program("ip"), "-batch", "-", input="\n".join(commands))


class Kubelet:
    """A context manager. `claims` has the folders of existing claims, by name. `net` is `IPV4` or `IPV6`."""

    def __init__(self, plane, folder, claims, net):
        self.plane, self.folder, self.claims, self.net = plane, folder, claims, net
        self.pods = {}
        """Every pod that ever ran, by uid."""
        self._numbers = itertools.count(10)
        self._context = ssl.create_default_context(cafile=plane.ca_file)
        self._threads = ThreadPoolExecutor(PODS_MAX + 1)
        self._work = []
        self.ended = threading.Event()

    def __enter__(self):
        self.plane.kubectl("create", "configmap", "kube-root-ca.crt", f"--from-file=ca.crt={self.plane.ca_file}")
        self._work.append(self._threads.submit(self._watch))
        return self

    def __exit__(self, *_):
        self.ended.set()
        self._threads.shutdown()
        self.check()

    def check(self):
        """Raise what ended one of the threads."""
        for each in self._work:
            if each.done():
                each.result()

    def pod(self, name):
        """The newest pod of that name."""
        self.check()
        return next((each for each in reversed([*self.pods.values()]) if each.name == name), None)

    def api(self, path, method="GET", body=None):
        """The answer about an object of the namespace `default`, or None if there is no such object."""
        kind = "merge-patch+json" if method == "PATCH" else "json"
        headers = {"Authorization": f"Bearer {self.plane.token}", "Content-Type": f"application/{kind}"}
        with closing(HTTPSConnection(self.plane.url.removeprefix("https://"), context=self._context)) as connection:
            connection.request(method, f"/api/v1/namespaces/default/{path}", body and json.dumps(body), headers)
            response = connection.getresponse()
            answer = json.load(response)
        assert response.status < 300 or response.status == 404, answer
        return None if response.status == 404 else answer

    def _watch(self):
        while not self.ended.wait(POLL_S):
            files = {
                (kind, each["metadata"]["name"]): {
                    name: base64.b64decode(text).decode() if kind == "secret" else text
                    for name, text in each.get("data", {}).items()
                }
                for kind in ("secret", "configMap")
                for each in self.api(f"{kind.lower()}s")["items"]
            }
            listed = self.api("pods")["items"]
            for each in listed:
                uid = each["metadata"]["uid"]
                if uid not in self.pods and (claims := self._claims_of(each)) is not None:
                    pod = Pod(self, each, next(self._numbers), claims)
                    pod.write_volumes(files)
                    self.pods[uid] = pod
                    self._work.append(self._threads.submit(pod.live))
                elif uid in self.pods:
                    self.pods[uid].write_volumes(files)
                    if "deletionTimestamp" in each["metadata"]:
                        self.pods[uid].deleted.set()
            self._publish([self.pods[uid] for each in listed if (uid := each["metadata"]["uid"]) in self.pods])

    def _claims_of(self, pod):
        """The folder of each of the pod's claims, or None while one is missing."""
        folders = {}
        for volume in pod["spec"]["volumes"]:
            if name := volume.get("persistentVolumeClaim", {}).get("claimName"):
                claim = self.api(f"persistentvolumeclaims/{name}")
                if name not in self.claims and (claim is None or "deletionTimestamp" in claim["metadata"]):
                    return None
                folders[volume["name"]] = self.claims.get(name) or self.folder / claim["metadata"]["uid"]
        return folders

    def _publish(self, pods):
        lines = ["127.0.0.1 localhost"]
        for pod in (each for each in pods if "subdomain" in each.spec):
            name = f"{pod.name}.{pod.spec['subdomain']}.default.svc"
            lines.append(f"{pod.address} {name}.cluster.local {name}")
        text = "\n".join(lines).ljust(4_000) + "\n"  # of one length, so that no reader finds it truncated
        with Path("/etc/hosts").open("r+") as hosts:
            if hosts.read() != text:
                os.pwrite(hosts.fileno(), text.encode(), 0)


class Pod:
    """One pod, on a thread of its own. `exits` has the name and exit code of each container that has ended."""

    def __init__(self, kubelet, pod, number, claims):
        self.kubelet, self.metadata, self.spec, self.number = kubelet, pod["metadata"], pod["spec"], number
        self.name, self.address = self.metadata["name"], f"{kubelet.net}{number}"
        self.folder, self.log = kubelet.folder / f"pod-{number}", kubelet.folder / f"{number}-{self.name}.log"
        self.volumes = {each["name"]: self.folder / each["name"] for each in self.spec["volumes"]} | claims
        self.group = self.spec["securityContext"].get("fsGroup", 0)
        self.deleted, self.exits, self.ready_s, self.deleted_s = threading.Event(), [], None, None
        self._written, self._running, self._is_ready, self._enter = {}, {}, None, ()
        for volume in self.spec["volumes"]:
            if not (folder := self.volumes[volume["name"]]).exists():
                folder.mkdir(parents=True)
                os.chown(folder, 0, self.group)
                folder.chmod(0o777 if "emptyDir" in volume else 0o2775)

    def live(self):
        binding = {"metadata": {"name": self.name}, "target": {"kind": "Node", "name": f"machine-{self.number}"}}
        self.kubelet.api(f"pods/{self.name}/binding", "POST", binding)
        with subprocess.Popen(["unshare", "--net", "cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as network:
            self._connect(network)
            try:
                for container in self.spec.get("initContainers", ()):
                    while not self._has_started(container) and self._goes_on():
                        pass
                while self._goes_on():
                    self._report(ready=all([self._is_serving(each) for each in self.spec["containers"]]))  # noqa: C419
                self.deleted_s = time.monotonic()
            finally:
                for name in reversed([*self._running]):
                    self._stop(name)
        if self.deleted.is_set():
            options = {"gracePeriodSeconds": 0, "preconditions": {"uid": self.metadata["uid"]}}
            self.kubelet.api(f"pods/{self.name}", "DELETE", options)

    def _goes_on(self, after_s=POLL_S):
        return not self.deleted.wait(after_s) and not self.kubelet.ended.is_set()

    def _connect(self, network):
        os.write(network.stdin.fileno(), b"\n")
        network.stdout.readline()  # `cat` runs, so its namespace exists
        self._enter, link = ("nsenter", f"--net=/proc/{network.pid}/ns/net"), f"pod{self.number}"
        _ip(f"link add name {link} type veth peer name eth0 netns {network.pid}", f"link set {link} master pods up")
        addresses = (
            f"address add {IPV6}{self.number}/64 dev eth0 nodad",
            f"address add {IPV4}{self.number}/24 dev eth0",
        )
        _ip("link set lo up", *addresses, "link set eth0 up", enter=self._enter)

    # -- Volumes -------------------------------------------------------------------------------------------------------

    def write_volumes(self, files):
        """Replace the files of a volume at once, through the link `..data`, as the kubelet does."""
        for volume in self.spec["volumes"]:
            source = volume.get("projected") or volume.get("secret") or volume.get("configMap")
            if source is None:
                continue
            wanted = {}
            for each in source.get("sources", [volume]):
                wanted |= self._files_of(each, files)
            if wanted == self._written.get(volume["name"]):
                continue
            self._written[volume["name"]], folder = wanted, self.volumes[volume["name"]]
            version = folder / f"..{secrets.token_hex(4)}"
            version.mkdir()
            for name, text in wanted.items():
                (version / name).write_text(text)
                os.chown(version / name, 0, self.group)
                (version / name).chmod(source["defaultMode"])
                with suppress(FileExistsError):
                    (folder / name).symlink_to(f"..data/{name}")
            former = (folder / "..data").resolve()
            (folder / "..new").symlink_to(version.name)
            (folder / "..new").replace(folder / "..data")
            if former.name != "..data":
                shutil.rmtree(former)

    def _files_of(self, source, files):
        match source:
            case {"secret": {"secretName": name}}:
                return files["secret", name]
            case {"configMap": {"name": name}}:
                return files.get(("configMap", name), {})  # Helm may have deleted it already
            case {"serviceAccountToken": {"path": path}}:
                return {path: self.token}
            case {"downwardAPI": {"items": items}}:
                return {each["path"]: self._field(each) for each in items}
        raise AssertionError(f"no stand-in for {source}")

    @functools.cached_property
    def token(self):
        account = self.spec["serviceAccountName"]
        return self.kubelet.api(f"serviceaccounts/{account}/token", "POST", {"spec": {}})["status"]["token"]

    def _field(self, reference):
        return self.metadata[reference["fieldRef"]["fieldPath"].removeprefix("metadata.")]

    # -- Containers ----------------------------------------------------------------------------------------------------

    def command(self, container, *words, options=()):
        """The command line that runs `words` as in that container."""
        variables = {"GARBAGETRUCK_SERVE_CONFIG": CONFIG, "PATH": f"{Path(sys.executable).parent}:/usr/bin"}
        variables |= {"KUBERNETES_SERVICE_HOST": API_HOST}
        variables |= {"KUBERNETES_SERVICE_PORT": self.kubelet.plane.url.rpartition(":")[2]}

        def expand(text):
            return re.sub(r"\$\((\w+)\)", lambda found: variables[found[1]], text)

        for each in container.get("env", ()):
            variables[each["name"]] = expand(each["value"]) if "value" in each else self._field(each["valueFrom"])
        sandbox = [program("bwrap"), *options, "--unshare-pid", "--as-pid-1", "--proc", "/proc", "--dev", "/dev"]
        mounts = [("--ro-bind-try", each, each) for each in (*SHARED, ROOT, sys.prefix, sys.base_prefix)]
        for each in container["volumeMounts"]:
            bind = "--ro-bind" if each.get("readOnly") else "--bind"
            mounts.append((bind, self.volumes[each["name"]], each["mountPath"]))
        for bind, source, target in mounts:
            sandbox += ["--dir", Path(target).parent, bind, source, target]
        security = self.spec["securityContext"]
        user = [f"--reuid={security['runAsUser']}", f"--regid={security.get('runAsGroup', 10001)}"]
        user.append(f"--groups={self.group}" if self.group else "--clear-groups")
        environment = ["env", "-i", *(f"{name}={value}" for name, value in variables.items())]
        return [*self._enter, *sandbox, "--remount-ro", "/", "setpriv", *user, *environment, *map(expand, words)]

    def _exit_code(self, container):
        """Start the container unless it runs. If it has just ended, return its exit code."""
        name = container["name"]
        if name not in self._running:
            entry = container.get("command") or json.loads(IMAGE["ENTRYPOINT"])
            words = [*entry, *container.get("args", ())] if "garbagetruck" in container["image"] else PROGRAM
            reader, writer = os.pipe()
            with self.log.open("ab") as log, os.fdopen(reader) as told:
                command = self.command(container, *words, options=("--info-fd", str(writer)))
                process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, pass_fds=[writer])
                os.close(writer)
                self._running[name] = process, json.load(told)["child-pid"]
        if (code := self._running[name][0].poll()) is not None:
            del self._running[name]
            self.exits.append((name, code))
        return code

    def _has_started(self, container):
        """Whether an init container has succeeded, or a side container passes its probe."""
        code = self._exit_code(container)
        if code:
            self._goes_on(RESTART_DELAY_S)
        return code == 0 or ("restartPolicy" in container and self._passes(container, "startupProbe"))

    def _is_serving(self, container):
        if self._exit_code(container) is not None:
            self._report(ready=False)
            self._goes_on(RESTART_DELAY_S)
            return False
        probes = ("readinessProbe",) if self._is_ready else ("startupProbe", "livenessProbe", "readinessProbe")
        return all(self._passes(container, each) for each in probes)

    def _passes(self, container, kind):
        match container.get(kind):
            case {"exec": {"command": words}}:
                return subprocess.call(self.command(container, *words)) == 0
            case {"httpGet": {"path": path, "port": name}, "timeoutSeconds": timeout_s}:
                (port,) = (each["containerPort"] for each in container["ports"] if each["name"] == name)
                with closing(HTTPConnection(self.address, port, timeout=timeout_s)) as connection, suppress(OSError):
                    connection.request("GET", path)
                    return connection.getresponse().status == 200
                return False
        return kind not in container

    def _report(self, *, ready):
        if ready != self._is_ready:
            self._is_ready, now = ready, datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
            self.ready_s = self.ready_s or (time.monotonic() if ready else None)
            conditions = [{"type": "Ready", "status": str(ready), "lastTransitionTime": now}]
            status = {"phase": "Running", "podIP": self.address, "conditions": conditions}
            self.kubelet.api(f"pods/{self.name}/status", "PATCH", {"status": status})

    def _stop(self, name):
        """A container that would need SIGKILL fails the test."""
        process, pid = self._running.pop(name)
        with suppress(ProcessLookupError):
            os.kill(pid, signal.Signals[IMAGE["STOPSIGNAL"]] if self.deleted.is_set() else signal.SIGKILL)
        self.exits.append((name, process.wait(self.spec["terminationGracePeriodSeconds"])))
