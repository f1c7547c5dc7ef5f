"""A real Kubernetes control plane on loopback: etcd, the API server and the controller manager. It has no kubelet.

Everything is in one folder, which is gone afterwards. Nothing reads the machine's own kubeconfig.
"""

import json
import os
import secrets
import shutil
import signal
import subprocess
from contextlib import ExitStack

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from garbagetruck.chaos.processes.lifetime import end_with_parent
from tests.integration.ports import reserved_port
from tests.programs import program
from tests.support.waiting import until

HOST = "127.0.0.1"
CONTROLLERS = (
    "statefulset",
    "daemonset",
    "job",
    "serviceaccount",
    "endpointslice",
    "disruption",
    "garbagecollector",
    "namespace",
    "pvc-protection",
)
START_TIMEOUT_S = 180.0
LOG_TAIL_CHARACTERS = 4_000


class ControlPlane:
    """`with ControlPlane(tmp_path / "kubernetes") as plane: plane.kubectl("get", "pods")`

    To run it in a network namespace whose loopback is up, use it from a process in there, or give `enter`: a command
    that executes its arguments in there, such as `("nsenter", "--net=…")`.
    """

    def __init__(self, folder, *, enter=(), controllers=CONTROLLERS, server_flags=()):
        self.folder, self._enter = folder, tuple(enter)
        self._controllers, self._server_flags = controllers, server_flags
        self.url = ""
        self.token = secrets.token_hex(16)
        """The administrator's."""
        self.ca_file = folder / "certs/apiserver.crt"
        self.kubeconfig = folder / "kubeconfig"
        self.variables = {"PATH": os.environ["PATH"], "HOME": str(folder), "KUBECONFIG": str(self.kubeconfig)}
        """An environment in which kubectl and helm know of this control plane only."""
        self._processes = {}
        self._stack = ExitStack()

    def __enter__(self):
        self.folder.mkdir(parents=True)
        self._stack.callback(shutil.rmtree, self.folder)
        try:
            self._start()
        except BaseException:
            self._stack.close()
            raise
        return self

    def __exit__(self, *_):
        self._stack.close()

    def kubectl(self, *arguments, input=None):  # noqa: A002 - as in `subprocess.run`
        """The output of a command that must succeed."""
        done = self._kubectl(*arguments, input=input)
        assert done.returncode == 0, f"kubectl {arguments}\n{done.stdout}{done.stderr}"
        return done.stdout

    def kubeconfig_of(self, **user):
        """The content of a kubeconfig for another user, such as `token="…"`."""
        cluster = {"server": self.url, "certificate-authority": str(self.ca_file)}
        return {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "tests", "cluster": cluster}],
            "users": [{"name": "tests", "user": user}],
            "contexts": [{"name": "tests", "context": {"cluster": "tests", "user": "tests"}}],
            "current-context": "tests",
        }

    def _start(self):
        etcd, peers, self.url = (f"{scheme}://{HOST}:{reserved_port()}" for scheme in ("http", "http", "https"))
        key = ec.generate_private_key(ec.SECP256R1()).private_bytes(
            serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
        )
        (self.folder / "sa.key").write_bytes(key)
        (self.folder / "tokens.csv").write_text(f"{self.token},admin,admin,system:masters\n")
        self.kubeconfig.touch(0o600)
        self.kubeconfig.write_text(json.dumps(self.kubeconfig_of(token=self.token)))
        self._launch(
            "etcd",
            *(f"--{each}-client-urls={etcd}" for each in ("listen", "advertise")),
            *(f"--{each}-peer-urls={peers}" for each in ("listen", "initial-advertise")),
            f"--initial-cluster=default={peers}",
            "--data-dir=etcd",
            "--unsafe-no-fsync",
        )
        self._launch(
            "kube-apiserver",
            f"--etcd-servers={etcd}",
            *(f"--{each}-address={HOST}" for each in ("bind", "advertise")),
            f"--secure-port={self.url.rpartition(':')[2]}",
            "--endpoint-reconciler-type=none",
            "--cert-dir=certs",
            "--token-auth-file=tokens.csv",
            "--authorization-mode=RBAC",
            f"--service-account-issuer={self.url}",
            "--service-account-key-file=sa.key",
            "--service-account-signing-key-file=sa.key",
            "--service-cluster-ip-range=10.96.0.0/24",
            *self._server_flags,
        )
        self._wait_for("--raw=/readyz")
        self._launch(
            "kube-controller-manager",
            f"--kubeconfig={self.kubeconfig}",
            "--leader-elect=false",
            "--secure-port=0",
            f"--controllers={','.join(self._controllers)}",
            "--flex-volume-plugin-dir=plug-ins",  # it would create one in /usr
        )
        self._wait_for("serviceaccount/default")  # a controller makes it

    def _launch(self, name, *flags):
        with (self.folder / f"{name}.log").open("wb") as log:
            process = self._processes[name] = subprocess.Popen(
                [*self._enter, program(name), *flags],
                cwd=self.folder,
                env=self.variables | {"TMPDIR": str(self.folder)},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                preexec_fn=lambda: end_with_parent(signal.SIGKILL),  # noqa: PLW1509 - it is one system call
            )
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)

    def _wait_for(self, what):
        def is_there():
            for name, process in self._processes.items():
                assert process.poll() is None, (self.folder / f"{name}.log").read_text()[-LOG_TAIL_CHARACTERS:]
            return self.ca_file.exists() and self._kubectl("get", what, "--request-timeout=10s").returncode == 0

        until(is_there, START_TIMEOUT_S, period_s=0.5)

    def _kubectl(self, *arguments, **options):
        command = [*self._enter, program("kubectl"), f"--kubeconfig={self.kubeconfig}", *arguments]
        return subprocess.run(command, env=self.variables, check=False, capture_output=True, text=True, **options)
