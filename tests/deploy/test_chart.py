"""What the chart decides from the objects that exist. These tests need only a control plane, and no kubelet."""

import json
import secrets
import subprocess

import pytest

from tests.cluster_fixtures.releases import NEWEST, code_of
from tests.deploy.control_plane import ControlPlane
from tests.deploy.files import DEPLOY, run
from tests.programs import program
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.deploy]

FOUNDERS = "truck-0 truck-1 truck-2"
ROOTS = '--set-literal=config=[handlers.file]\nroots = ["/srv/uploads"]'


@pytest.fixture(scope="module")
def plane(tmp_path_factory):
    """Without the StatefulSets' controller, so that a test can set their status."""
    with ControlPlane(tmp_path_factory.mktemp("plane") / "kubernetes", controllers=["serviceaccount"]) as started:
        yield started


@pytest.fixture
def release(plane):
    return Release(plane)


class Release:
    """The release `truck`, in a namespace of its own."""

    def __init__(self, plane):
        self.plane = plane
        self.namespace = f"n{secrets.token_hex(4)}"
        plane.kubectl("create", "namespace", self.namespace)

    def helm(self, verb, *flags, chart=DEPLOY / "helm"):
        release = ("truck", chart, f"--namespace={self.namespace}", "--set=image.repository=example")
        return run(program("helm"), verb, *release, *flags, env=self.plane.variables)

    def sync(self, *flags, **options):
        """Apply what the chart renders. Nothing tells `kubectl` the namespace."""
        manifests = self.helm("template", "--set=found=true,serviceAccount.create=true", **options)
        return self.plane.kubectl("apply", *flags, "--filename=-", input=manifests)

    def kubectl(self, *words, **options):
        return self.plane.kubectl(f"--namespace={self.namespace}", *words, **options)

    def get(self, what):
        return json.loads(self.kubectl("get", what, "--output=json"))

    def founders(self):
        return self.get("configmap/truck")["data"]["founders"]

    def record(self, *pods):
        """As the pods' init containers do."""
        self.kubectl("create", "configmap", "truck-founders", *(f"--from-literal={pod}={FOUNDERS}" for pod in pods))

    def report(self, ready, current="a", update="a"):
        """As the StatefulSets' controller does."""
        status = {"replicas": 3, "readyReplicas": ready, "currentRevision": current, "updateRevision": update}
        patch = json.dumps({"status": status})
        self.kubectl("patch", "statefulset/truck", "--subresource=status", "--type=merge", f"--patch={patch}")


@pytest.mark.parametrize("recorded", [[], ["truck-0"], ["truck-0", "truck-2"], FOUNDERS.split()])
def test_upgrade_keeps_an_incomplete_founding_open(release, recorded):
    """Until a pod is ready, the cluster may not exist yet, and would be founded without `initialGraceMin`."""
    release.helm("install", "--set=found=true")
    if recorded:
        release.record(*recorded)
    release.helm("upgrade")
    assert release.founders() == FOUNDERS
    assert 'initial_grace_min = "15m"' in release.get("configmap/truck")["data"]["node.toml"]
    assert release.get("role/truck-founders")


@pytest.mark.parametrize("evidence", ["record", "ready pods"])
def test_upgrade_ends_a_complete_founding_for_good(release, evidence):
    release.helm("install", "--set=found=true")
    if evidence == "record":
        release.record(*FOUNDERS.split())
        release.report(ready=2)
    else:
        release.report(ready=3)
    release.helm("upgrade")
    assert release.founders() == ""
    release.report(ready=0)
    release.helm("upgrade", "--set=found=true")
    assert release.founders() == ""


def test_replicas_can_be_corrected_until_a_pod_has_founded(release):
    release.helm("install", "--set=found=true,replicas=5")
    release.helm("upgrade")
    assert release.founders() == FOUNDERS
    release.record("truck-0")
    release.helm("upgrade", "--set=replicas=5")
    assert release.founders() == FOUNDERS


@pytest.mark.parametrize("value", ["restoring=true", "incarnation=2"])
def test_restore_never_founds(release, value):
    release.helm("install", f"--set=found=true,{value}")
    assert release.founders() == ""


def test_reinstallation_without_volumes_is_refused(release):
    release.record(*FOUNDERS.split())
    with pytest.raises(AssertionError, match="founded before, and its volumes are gone"):
        release.helm("install", "--set=found=true")


@pytest.mark.parametrize(("ready", "advice"), [(0, "kubectl delete pod"), (2, "kubectl get pod"), (3, None)])
def test_upgrade_says_which_pods_it_cannot_reach(release, ready, advice):
    release.helm("install", "--set=found=true")
    release.report(ready)
    notes = release.helm("upgrade")
    assert (advice in notes) if advice else ("kubectl" not in notes)


def test_shrinking_does_not_miss_the_removed_members(release):
    release.helm("install", "--set=found=true,replicas=5")
    release.report(ready=3)
    assert "kubectl" not in release.helm("upgrade", "--set=replicas=3")


def test_another_claim_gets_its_remedy(release):
    claim = "--set=volumes[0].name=files,volumes[0].persistentVolumeClaim.claimName="
    release.helm("install", "--set=found=true", f"{claim}other")
    release.report(ready=3)
    assert "no longer mount" not in release.helm("upgrade", f"{claim}other")
    assert "no longer mount the claim other" in release.helm("upgrade", f"{claim}uploads")


def test_volumes_of_a_wrong_class_may_be_deleted_only_before_the_founding(release):
    release.helm("install", "--set=found=true,persistence.storageClass=fsat")
    release.helm("upgrade", "--set=persistence.storageClass=fsat")
    with pytest.raises(AssertionError, match="no node has started yet, so run `helm uninstall truck"):
        release.helm("upgrade", "--set=persistence.storageClass=fast")
    release.record("truck-0")
    with pytest.raises(AssertionError, match="cannot change it; set it back"):
        release.helm("upgrade", "--set=persistence.storageClass=fast")


def test_working_cluster_keeps_its_id(release):
    release.helm("install", "--set=found=true,clusterId=truck-1a2b")
    release.report(ready=3)
    with pytest.raises(AssertionError, match="this release runs the cluster truck-1a2b"):
        release.helm("upgrade", "--reset-values")
    release.helm("upgrade", "--set=clusterId=truck-1a2b")


def test_new_user_needs_the_previous_one(release):
    release.helm("install", "--set=found=true", ROOTS)
    release.report(ready=3)
    new_user = "--set=podSecurityContext.runAsUser=2000000,podSecurityContext.fsGroup=7"
    for previous in ("null", "5"):
        with pytest.raises(AssertionError, match="add `--set previousUser=10001`"):
            release.helm("upgrade", ROOTS, new_user, f"--set=previousUser={previous}")
    release.helm("upgrade", ROOTS, new_user, "--set=previousUser=10001")
    first = release.get("statefulset/truck")["spec"]["template"]["spec"]["initContainers"][0]
    assert "--from=10001 2000000 " in first["command"][2]
    release.report(ready=2, update="b")
    release.helm("upgrade", ROOTS)  # the way back from a rollout that is stuck


def test_new_user_and_group_need_nothing_without_a_root(release):
    release.helm("install", "--set=found=true")
    release.report(ready=3)
    with pytest.raises(AssertionError, match="previousUser"):
        release.helm("upgrade", "--set=podSecurityContext.runAsUser=7")
    release.helm("upgrade", "--set=podSecurityContext.runAsUser=7,podSecurityContext.fsGroup=7")
    assert release.get("statefulset/truck")["spec"]["template"]["spec"]["securityContext"]["runAsUser"] == 7


def test_a_config_map_of_the_operator_stays(release):
    release.kubectl("create", "configmap", "truck-client", "--from-literal=mine=1")
    release.helm("install")
    assert release.get("configmap/truck-client")["data"] == {"mine": "1"}


@pytest.fixture(scope="module")
def released_chart(tmp_path_factory):
    return code_of(NEWEST, tmp_path_factory.mktemp("release")) / "deploy/helm"


@pytest.mark.parametrize("side", ["--server-side=false", "--server-side=true"])
def test_second_sync_changes_no_object(release, side):
    def objects():
        return release.get("statefulsets,services,configmaps,roles,rolebindings,poddisruptionbudgets")["items"]

    release.sync(side)
    release.record(*FOUNDERS.split())
    before = objects()
    release.sync(side)
    assert objects() == before
    assert len(before) == 9


def test_kubernetes_adds_nothing_that_counts_as_a_difference(release):
    release.sync()
    assert "statefulset.apps/truck unchanged" in release.sync()
    release.sync("--server-side", "--field-manager=another")  # any difference would be a conflict


@pytest.mark.parametrize("side", ["--server-side=false", "--server-side=true"])
def test_sync_upgrades_the_released_chart(release, released_chart, side):
    """Kubernetes refuses any change of a claim template."""
    release.sync(side, f"--namespace={release.namespace}", chart=released_chart)
    before = release.get("statefulset/truck")["spec"]["volumeClaimTemplates"]
    release.sync(side)
    assert release.get("statefulset/truck")["spec"]["volumeClaimTemplates"] == before


def test_helm_upgrades_the_released_chart_and_keeps_its_user(release, released_chart):
    release.helm("install", "--set=found=true", chart=released_chart)
    before = release.get("statefulset/truck")["spec"]["template"]["spec"]["securityContext"]
    release.helm("upgrade", "--reuse-values")
    assert release.get("statefulset/truck")["spec"]["template"]["spec"]["securityContext"] == before


def test_pods_of_a_helm_release_do_not_wait_for_found(release):
    """No upgrade begins a founding."""
    release.kubectl("create", "configmap", "kube-root-ca.crt")  # as a controller does
    release.helm("install")
    assert "may-found-later" not in release.get("configmap/truck")["data"]


def test_restricted_pod_security_admits_what_init_writes(plane, tmp_path):
    plane.kubectl("create", "namespace", "apps")
    plane.kubectl("label", "namespace", "apps", "pod-security.kubernetes.io/warn=restricted")
    until(lambda: plane.kubectl("get", "serviceaccounts", "--namespace=apps", "--output=name"))
    options = ("--kubernetes=apps/truck", "--image=example", "--claim=uploads", "--user=1000")
    commands = run(program("garbagetruck"), "init", "truck", *options, cwd=tmp_path)
    variables = plane.variables | {"PATH": f"{program('helm').parent}:{program('kubectl').parent}"}
    said = subprocess.check_output(
        ["/bin/sh", "-ec", commands], cwd=tmp_path, env=variables, stderr=subprocess.STDOUT, text=True
    )
    assert "deployment.apps/truck-example created" in said
    assert "PodSecurity" not in said
