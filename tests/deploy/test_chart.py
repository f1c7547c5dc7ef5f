"""Helm installs, rolls and rolls back the chart on a real control plane, and no holder loses a file."""

import itertools
import json
import os
import re
import shlex
import signal
import ssl
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPSConnection

import pytest

from tests.deploy.control_plane import ControlPlane
from tests.deploy.files import RELEASED_CHART, run
from tests.deploy.holders import SESSION_TTL_S, changed_grace, load, replacing
from tests.deploy.kubelet import IPV4, IPV6, Kubelet, isolated, make_network
from tests.deploy.stand_ins import Site
from tests.programs import program
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.deploy]

READY_S = 5
"""In place of the chart's 35 s."""
TIMEOUT_S = 240
RESTRICTED = ("pod-security.kubernetes.io/enforce=restricted", "pod-security.kubernetes.io/enforce-version=latest")


class Kubernetes(Site):
    page = "docs/operations/deploy/helm.md"
    founders = ("truck-0", "truck-1", "truck-2")
    pod_net = IPV6

    def __init__(self, folder):
        super().__init__(folder)
        self.uploads.mkdir()
        os.chown(self.uploads, 33, 33)
        self.uploads.chmod(0o2770)
        make_network(folder)
        with ExitStack() as stack:
            flags = ["--bind-address=0.0.0.0"]  # of the test's own network
            self.plane = stack.enter_context(ControlPlane(folder / "kubernetes", server_flags=flags))
            self.plane.kubectl("label", "namespace", "default", *RESTRICTED)
            self.kubelet = stack.enter_context(Kubelet(self.plane, folder, {"uploads": self.uploads}, self.pod_net))
            self._stack = stack.pop_all()

    def close(self):
        try:
            self._stack.close()
        finally:
            super().close()

    def address(self, node):
        return f"{node}.truck-members.default.svc"

    def local(self, text, node=None):
        return text.replace("localhost:", self.address("truck-0") + ":")

    def play(self, words, node):
        if words[1] in {"install", "upgrade"}:
            words = [*words, f"--set=minReadySeconds={READY_S}"]
        if "--wait" in words or "status" in words:
            words = [*words, f"--timeout={TIMEOUT_S}s"]
        if words[1] != "port-forward":
            run(program(words[0]), *words[1:], cwd=self.desk, env=self.plane.variables)
        self.kubelet.check()

    def pods(self):
        return [self.kubelet.pod(name) for name in self.founders]

    def until_log(self, name, text, *, after):
        """Wait until a successor of the pod `after` has logged `text`."""

        def is_logged():
            pod = self.kubelet.pod(name)
            return pod is not after and pod.log.exists() and text in pod.log.read_text()

        until(is_logged, TIMEOUT_S)

    def identity(self, name):
        return json.loads((self.kubelet.pod(name).volumes["data"] / "node/node.json").read_text())


@contextmanager
def rolling(site):
    """Every pod is replaced, from the highest down, and only after the one before has been ready for long enough."""
    before = site.pods()
    yield
    after = site.pods()
    assert [pod.exits[-1] for pod in before] == [("node", 0)] * 3
    waits_s = [old.deleted_s - new.ready_s for old, new in zip(before, after[1:], strict=False)]
    print("waited between pods:", waits_s)
    assert min(waits_s) > READY_S - 1  # Kubernetes notes whole seconds


@contextmanager
def side_container(site):
    """The example's side container holds one lease throughout, and releases it when its pod stops."""

    def leases():
        return site.type(f"garbagetruck lease list --holder app-{pod.metadata['uid']} -o name 2>/dev/null").split()

    site.follow("As a side container", page="docs/operations/deploy/sidecar.md")
    pod = until(lambda: site.kubelet.pod("render"))
    until(lambda: pod.ready_s)
    (lease,) = leases()
    yield
    assert leases() == [lease]
    site.type("kubectl delete pod/render")
    assert pod.exits[-1] == ("lease", 128 + signal.SIGTERM)
    assert leases() == []


def assert_console_opens(site):
    context = ssl.create_default_context(cafile=site.desk / "tls/api-ca.pem")
    for host in ("truck", "truck.default.svc", "truck.default.svc.cluster.local", site.address("truck-0"), "other"):
        with closing(HTTPSConnection(site.address("truck-0"), 7201, context=context)) as connection:
            connection.request("GET", "/", headers={"Host": f"{host}:7201"})
            assert (connection.getresponse().status == 421) == (host == "other"), host


def assert_import_runs_in_a_pod(site):
    pod = site.kubelet.pod("render")
    words = shlex.split("garbagetruck resource import - --ttl 1h --holder app-import")
    line = json.dumps({"resource": "imported", "cleanup": "file:path=imported"})
    run(*pod.command(pod.spec["initContainers"][0], *words), input=line)


def assert_handlers_change_without_restart(site):
    site.follow("Change handlers")
    until(lambda: all("handlers_taken" in pod.log.read_text() for pod in site.pods()))
    assert "carts" in site.type("garbagetruck handler list")
    site.type("garbagetruck status")
    assert site.plane.kubectl("get", "statefulset/truck", "--output=jsonpath={.metadata.generation}") == "1"


def assert_lost_volumes_found_nothing(site):
    before = site.pods()
    site.type(f"kubectl delete {' '.join(f'pvc/data-{name} pod/{name}' for name in site.founders)}")
    for pod in before:
        site.until_log(pod.name, "waiting_to_be_let_in", after=pod)
        assert site.identity(pod.name)["joined"]
    assert not any(pod.ready_s for pod in site.pods())
    site.type("helm uninstall truck --wait")
    site.type("kubectl delete pvc --all")
    with pytest.raises(AssertionError, match="founded before, and its volumes are gone"):
        site.type("helm install truck ./chart --values truck.yaml --set found=true")


@isolated
def test_documented_steps_never_bootstrap_twice(tmp_path):
    with closing(Kubernetes(tmp_path)) as site:
        site.follow("Create the cluster")
        assert [pod.exits for pod in site.pods()] == [[("found", 0)]] * 3
        assert_console_opens(site)
        with changed_grace(site), load(site), side_container(site):
            assert_import_runs_in_a_pod(site)
            assert_handlers_change_without_restart(site)
            with rolling(site):
                site.follow("Restart or upgrade")
            with rolling(site):
                site.type("helm upgrade truck ./chart --reuse-values --set image.tag=20270101 --wait")
            with rolling(site):
                site.follow("Roll back")
            site.follow("Grow from three to five")
            site.type("helm upgrade truck ./chart --values truck.yaml")  # a later change keeps all five
            with replacing(site, "truck-2", among=5):
                site.follow("Replace a node")
        assert site.unread() == set()
        site.type("helm rollback truck 1")
        assert_lost_volumes_found_nothing(site)


def write_secrets_as_cert_manager(site):
    """One certificate for all pods, from the authority that they trust already."""
    names = ",".join(f"DNS:{name}" for name in site.founders)
    request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=truck -CA ca.pem -CAkey ca.key"
    extensions = (f"subjectAltName={names}", "extendedKeyUsage=serverAuth,clientAuth", "basicConstraints=CA:FALSE")
    options = itertools.chain(*(("-addext", each) for each in extensions))
    run(program("openssl"), *request.split(), *options, "-out", "all.pem", "-keyout", "all.key", cwd=site.desk / "tls")
    for secret, file, authority in (("nodes", "all", "ca"), ("api", "api-truck", "api-ca")):
        files = f"tls.crt=tls/{file}.pem,tls.key=tls/{file}.key,ca.crt=tls/{authority}.pem"
        site.type(f"kubectl create secret generic {secret} --type kubernetes.io/tls --from-file {files}")
    site.type("kubectl create secret generic grants --from-file grants.toml")


class ReleasedChart(Kubernetes):
    """Founds with the released chart, in its two steps."""

    pod_net = IPV4
    has_trash = False

    def play(self, words, node):
        if words[1] != "install":
            return super().play(words, node)
        os.chown(self.uploads, 33, 10001)
        (self.desk / "truck.yaml").write_text(
            re.sub("(serviceAccount:|podSecurityContext:|  trash =).*\n", "", (self.desk / "truck.yaml").read_text())
        )
        super().play([each.replace("./chart", str(RELEASED_CHART)) for each in words], node)
        return self.type(f"helm upgrade truck {RELEASED_CHART} --reuse-values --set found=false --wait")


def assert_abandoned_file_is_deleted(site):
    """It takes longer than a session's TTL, so a session that could not renew has ended by then."""
    (site.uploads / "abandoned").touch()
    lease = f"abandoned --holder app --token-file app.token --ttl {SESSION_TTL_S + 2}s --cleanup file:path=abandoned"
    site.type(f"garbagetruck lease acquire {lease} --endpoints {site.endpoints}")
    until(lambda: not (site.uploads / "abandoned").exists())


@isolated
def test_rollback_to_old_chart_spares_leased_files(tmp_path):
    with closing(ReleasedChart(tmp_path)) as site:
        site.follow("Create the cluster")
        write_secrets_as_cert_manager(site)
        with load(site):
            with rolling(site):
                values = "secret=grants,tls.nodeSecret=nodes,tls.apiSecret=api"
                site.type(f"helm upgrade truck ./chart --reuse-values --set {values} --wait")
            *others, last = site.pods()
            site.type("helm rollback truck 1")
            site.until_log("truck-2", "other machines could reach it before", after=last)
            assert_abandoned_file_is_deleted(site)
            assert site.pods()[:2] == others
            site.type("helm rollback truck 3 --wait")
            site.type("garbagetruck status")
