"""A steady application loses nothing while earlier releases are upgraded, and while pods and hosts come and go."""

import json
import os
import time

import pytest

from tests.architecture.checkout import ROOT
from tests.cluster_fixtures.pages import BLOCK, COMMAND
from tests.cluster_fixtures.releases import NEWEST, RELEASES
from tests.deploy.files import RELEASED_CHART, run
from tests.deploy.helm_release import IMAGE, PAGE, commands_in, empty_namespace, get, installed, node_pods
from tests.deploy.sandbox.workstation import SOURCE
from tests.deploy.steady_application import PATIENCE_S, steady_application
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(2_400)

RELEASE = "5cb3d20d"
"""The last release without `init --kubernetes`."""
RELEASED_IMAGE = "registry.example.com/garbagetruck:0.6.0"
CHART = f"{SOURCE}/deploy/helm"
CUT_S = 120
CERT_MANAGER = """\
cd tls
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=truck -CA ca.pem -CAkey ca.key \\
    -addext subjectAltName=DNS:truck-0,DNS:truck-1,DNS:truck-2 -addext extendedKeyUsage=serverAuth,clientAuth \\
    -addext basicConstraints=CA:FALSE -out all.pem -keyout all.key
kubectl create secret generic nodes --from-file tls.crt=all.pem,tls.key=all.key,ca.crt=ca.pem
kubectl create secret generic api --from-file tls.crt=api-truck.pem,tls.key=api-truck.key
cd ..
kubectl create secret generic grants --from-file grants.toml"""
"""Makes Secrets like cert-manager's: one certificate for all pods, from the CA that they trust already."""


def follow_released_page(desk, install):
    """Create the cluster as the page of 0.6 shows, in the namespace `apps`. `install` replaces its Helm command."""
    section = run("git", "show", f"{RELEASE}:{PAGE}", cwd=ROOT).split("\n## ")[1].replace("default.svc", "apps.svc")
    desk.type("kubectl config set-context --current --namespace apps")
    for command in (found[1] for block in BLOCK.findall(section) for found in COMMAND.finditer(block)):
        if command.startswith("helm install"):
            desk.type("echo '  directories = true' >> truck.yaml")
            desk.type(install or command)
        elif command.startswith("kubectl port-forward"):
            desk.type(f"while true; do {command.removesuffix(' &')}; sleep 1; done > /dev/null 2>&1 &")
        else:
            desk.type(command)
    desk.type("kubectl create secret generic truck-app --from-file app.token --from-file tls/api-ca.pem")


def members(desk):
    return json.loads(desk.type("garbagetruck member list -o json --timeout 1m"))["members"]


def drain(desk, host):
    """Drain a host, and wait until the cluster is whole again without it."""
    try:
        desk.type(f"kubectl drain {host} --ignore-daemonsets --delete-emptydir-data")
        desk.type("kubectl rollout status statefulset/truck")
        desk.type("until garbagetruck status --safe-to-stop; do sleep 1; done")
        assert host not in [each["spec"]["nodeName"] for each in node_pods(desk).values()]
    finally:
        desk.type(f"kubectl uncordon {host}")


def test_upgrade_from_the_last_release_with_its_folder(kubernetes, sandbox):
    version = RELEASES[NEWEST].version
    image = f"registry.example.com/garbagetruck:{version}"
    release = sandbox.build_release(NEWEST)
    kubernetes.load(image)
    with empty_namespace(kubernetes) as desk:
        flags = f"--kubernetes apps/truck --image {image} --claim uploads --user 1000"
        for command in commands_in(desk.type(f"{release.command} init truck {flags}")):
            desk.type(command)
        desk.follow(PAGE, "Check it")
        assert {each["version"] for each in members(desk)} == {version}
        with steady_application(desk, 2, image=image) as application:
            desk.type(f"garbagetruck init truck --image {IMAGE} | sh -e")
            desk.type("kubectl rollout status statefulset/truck")
            assert {each["version"] for each in members(desk)} == {sandbox.version}
            application.assert_none("unavailable")
            pods = application.hosts()
        application.until_cleaned_after(pods)


def test_upgrade_from_0_6_with_its_own_values(kubernetes, sandbox):
    release = sandbox.build_release(RELEASE)
    kubernetes.load(RELEASED_IMAGE)
    with empty_namespace(kubernetes) as desk:
        desk.type(f"CURRENT=$PATH; PATH={os.path.dirname(release.command)}:$PATH")  # noqa: PTH120 - inside the sandbox
        follow_released_page(desk, install=None)
        assert {each["version"] for each in members(desk)} == {"0.6.0"}
        desk.type("PATH=$CURRENT")
        with steady_application(desk, 2, image=RELEASED_IMAGE, user=10001, group=33) as application:
            desk.type(f"helm upgrade truck {CHART} --values truck.yaml")
            desk.type("kubectl rollout status statefulset/truck")
            assert {each["version"] for each in members(desk)} == {sandbox.version}
            assert get(desk, "configmap/truck")["data"]["founders"] == ""
            application.assert_none("unavailable")
            pods = application.hosts()
        application.until_cleaned_after(pods)


def test_rollback_to_a_chart_on_loopback_spares_leased_files(kubernetes):
    """The chart of 0.2 founds on loopback, and opens the API in a second step."""
    old_chart = f"{SOURCE}/{RELEASED_CHART.relative_to(ROOT)}"
    values = f"--values truck.yaml --set image.tag={IMAGE.rpartition(':')[2]}"
    install = (
        "sed -i '/^serviceAccount:/d; /^podSecurityContext:/d' truck.yaml"
        f" && helm install truck {old_chart} {values} --set found=true --wait"
        f" && helm upgrade truck {old_chart} {values} --wait && kubectl rollout status statefulset/truck"
    )
    with empty_namespace(kubernetes) as desk:
        follow_released_page(desk, install)
        desk.type(CERT_MANAGER)
        with steady_application(desk, user=10001, group=10001) as application:
            secrets = "secret=grants,tls.nodeSecret=nodes,tls.apiSecret=api"
            desk.type(f"helm upgrade truck {CHART} --reuse-values --set {secrets}")
            desk.type("kubectl rollout status statefulset/truck")
            desk.type("helm rollback truck 1")
            log = "kubectl logs truck-2 || true"
            until(lambda: "other machines could reach it before" in desk.type(log), PATIENCE_S, period_s=1)
            application.until_working()
            desk.type("helm rollback truck 3")
            desk.type("kubectl rollout status statefulset/truck")


def test_drain_scale_in_and_cut_lose_nothing(kubernetes):
    with installed(kubernetes) as desk, steady_application(desk, 4) as application:
        leader = json.loads(desk.type("garbagetruck status -o json"))["leader"]
        drain(desk, node_pods(desk)[leader]["spec"]["nodeName"])
        before = application.hosts()
        drain(desk, next(iter(before.values())))
        application.until_working()
        assert before.keys() - application.hosts().keys(), "the drain has evicted a pod"

        before |= application.hosts()
        desk.type("kubectl scale deployment/steady --replicas 1")
        until(lambda: len(application.hosts()) == 1)
        ((pod, host),) = application.hosts().items()
        application.until_cleaned_after(before.keys() - {pod})
        application.assert_none("unavailable")
        desk.type("garbagetruck status --strict")

        assert_cut_deletes_only_garbage(kubernetes, desk, pod, host)
        assert application.counts(pod)["unavailable"], "the pod was cut off"


def assert_cut_deletes_only_garbage(kubernetes, desk, pod, host):
    """A file whose lease runs out during the cut goes. So the cluster was working, and could have deleted."""
    garbage = desk.uploads / "garbage"
    desk.type(f"kubectl exec {pod} -- touch /srv/uploads/garbage")
    desk.type("garbagetruck lease acquire garbage --holder admin --ttl 60s --cleanup file:path=garbage")
    with kubernetes.unplugged(host):
        end_s = time.monotonic() + CUT_S
        assert garbage.exists()
        while time.monotonic() < end_s:
            assert (desk.uploads / f"{pod}.held").exists()
            time.sleep(1)
        assert not garbage.exists()
