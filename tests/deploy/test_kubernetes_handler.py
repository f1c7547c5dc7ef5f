"""The `kubernetes` handler against a real API server, with the configuration and the rights of its page."""

import asyncio
import base64
import json
import secrets
import signal
import subprocess
import sys
import tomllib
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest
import tomlkit
import yaml

from garbagetruck.cluster.handlers.blocking import run_directly
from garbagetruck.cluster.handlers.interface import ABSENT, ObservationError, Verdict
from garbagetruck.cluster.handlers.kubernetes import make_kubernetes_handler_factory
from garbagetruck.cluster.machine.records import CleanupOutcome, Resource, ResourceState
from garbagetruck.cluster.machine.records.outcomes import Reason
from tests.cluster_fixtures.command_line import Line
from tests.cluster_fixtures.local import steady_cluster
from tests.deploy.control_plane import ControlPlane
from tests.deploy.files import DEPLOY, rendered
from tests.integration.cleanup.calls import call_of
from tests.integration.cleanup.certificates import write_certificates
from tests.integration.cleanup.manual import ROOT, blocks
from tests.integration.cleanup.one_leader import leader_with
from tests.support.waiting import eventually, until

pytestmark = [pytest.mark.long, pytest.mark.deploy]

PAGE = ROOT / "docs/reference/handlers/kubernetes.md"
RIGHTS, VALUES = blocks(PAGE, "yaml")
LABELS = {"cleanup": "garbagetruck"}
HOLD = ["example.com/hold"]
POD_SPEC = {"containers": [{"name": "a", "image": "none"}], "restartPolicy": "Never"}
KINDS = {
    "Pod": ("v1", {"spec": POD_SPEC}),
    "Job": ("batch/v1", {"spec": {"template": {"spec": POD_SPEC}}}),
    "Namespace": ("v1", {}),
    "Widget": ("example.com/v2", {}),
}
WIDGETS = """
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {kind: Widget, plural: widgets}
  versions: [{name: v2, served: true, storage: true, schema: {openAPIV3Schema: {type: object}}}]
"""
POLICY = """
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: precious}
spec:
  matchConstraints: {resourceRules: [{apiGroups: [""], apiVersions: [v1], operations: [DELETE], resources: [pods]}]}
  validations: [{expression: "!has(oldObject.metadata.annotations)", reason: Forbidden}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: precious}
spec: {policyName: precious, validationActions: [Deny]}
"""
HOLDER = """
import json, sys, time, garbagetruck
session = garbagetruck.connect_sync(sys.argv[1]).open().session(ttl=10.0).open()
for parameters in json.loads(sys.argv[2]):
    session.acquire(parameters["name"], cleanup=garbagetruck.Cleanup("kube", **parameters))
print("held", flush=True)
time.sleep(120)
"""


class Kubernetes(ControlPlane):
    """Objects are given as the parameters of their cleanups."""

    def prepare(self):
        for namespace in ("garbagetruck", "batch"):
            self.kubectl("create", "namespace", namespace)
        self.kubectl("apply", "-f-", input=RIGHTS)
        self._wait_for("--raw=/api/v1/namespaces/batch/serviceaccounts/default")
        account = self.folder / "account"
        account.mkdir()
        (account / "ca.crt").write_bytes(self.ca_file.read_bytes())
        (account / "token").write_text(self.new_token())
        (shown,) = tomllib.loads(blocks(PAGE, "toml")[0])["handlers"].values()
        del shown["kind"]
        uid = self.find({"kind": "Namespace", "name": "kube-system"})["uid"]
        self.options = shown | {"cluster": uid, "server": self.url, "service_account": str(account)}
        self.as_admin = {"server": "", "service_account": "", "kubeconfig": str(self.kubeconfig), "context": "tests"}

    def new_token(self, *flags):
        return self.kubectl("create", "token", "cleaner", "-n", "garbagetruck", *flags)

    def handler(self, **options):
        return make_kubernetes_handler_factory(run_directly)(self.options | options, "kube")

    @asynccontextmanager
    async def started(self, **options):
        handler = self.handler(**options)
        await handler.start()
        try:
            yield handler
        finally:
            await handler.stop()

    def create(self, thing, *, spec=None, **metadata):
        version, body = KINDS[thing["kind"]]
        metadata = {"name": thing["name"], "namespace": thing.get("namespace"), "labels": LABELS} | metadata
        body = {"spec": body["spec"] | spec} if spec else body
        whole = {"apiVersion": version, "kind": thing["kind"], "metadata": metadata, **body}
        self.kubectl("create", "-f-", input=json.dumps(whole))
        return thing

    def on(self, thing, verb, *flags):
        return self.kubectl(verb, thing["kind"], thing["name"], "-n", thing.get("namespace", "default"), *flags)

    def find(self, thing):
        found = self.on(thing, "get", "--ignore-not-found", "-o", "json")
        return json.loads(found)["metadata"] if found else None

    def is_untouched(self, thing):
        return "deletionTimestamp" not in self.find(thing)

    def let_go(self, thing):
        """Remove the finalizers of a terminating object, and wait for its end."""
        self.on(thing, "patch", "--type=merge", "-p", '{"metadata": {"finalizers": null}}')
        until(lambda: self.find(thing) is None)

    def recreate(self, thing):
        self.on(thing, "delete")
        self.create(thing)


@pytest.fixture(scope="module")
def certificates(tmp_path_factory):
    return write_certificates(tmp_path_factory.mktemp("clients") / "certificates")


@pytest.fixture(scope="module")
def kube(tmp_path_factory, certificates):
    flags = [f"--client-ca-file={certificates}/ca.pem"]
    with Kubernetes(tmp_path_factory.mktemp("kubernetes") / "plane", server_flags=flags) as plane:
        plane.prepare()
        yield plane


def a(kind):
    name = f"preview-{secrets.token_hex(4)}"
    return {"kind": kind, "name": name} | ({} if kind == "Namespace" else {"namespace": "batch"})


async def attempt(handler, thing, *, before_deleting=None, **call):
    """`before_deleting` runs once, between the handler's last look at the object and its deletion."""
    pending = [before_deleting] if before_deleting else []

    def still_leading():
        while pending:
            pending.pop()()
        return True

    identity = await handler.observe(thing)
    result = await handler.clean(
        replace(call_of(handler, thing, identity=identity, still_leading=still_leading), **call)
    )
    assert not pending
    return result


async def until_attempts(leader, count):
    """The resource after so many attempts, or its tombstone."""

    def has_ended():
        found = leader.find()
        if not isinstance(found, Resource) or (found.claims == count and found.claim is None):
            return found
        if found.claim is None:
            leader.ledger.advance(max(1, found.due_ms - leader.machine.clock_ms))
        return None

    return await eventually(has_ended)


def is_spared(result, why):
    assert why in result.error
    return (result.verdict, result.retryable, result.of_target, result.untouched) == (Verdict.FAILED, False, True, True)


def test_check_names_missing_rights_and_kinds(kube):
    assert kube.handler().check() == []
    problems = kube.handler(kinds=["pods", "secrets", "jobs", "nodes", "a.example.org"], namespaces=["batch"]).check()
    assert problems[0] == "the account may not get or delete secrets in batch; allow it with a Role"
    for kind, problem in zip(["jobs", "nodes", "a.example.org"], problems[1:], strict=True):
        assert f"has no namespaced kind {kind};" in problem


def test_the_values_give_the_chart_a_token(kube):
    objects = rendered(DEPLOY / "helm", "--set", "image.repository=example", "-f-", input=VALUES)
    (spec,) = [each["spec"]["template"]["spec"] for (kind, _), each in objects.items() if kind == "StatefulSet"]
    assert spec["serviceAccountName"] == "cleaner"
    assert yaml.safe_load(VALUES)["volumeMounts"][0] in spec["containers"][0]["volumeMounts"]
    (volume,) = [each for each in spec["volumes"] if each["name"] == "kubernetes"]
    assert kube.find(kube.create(a("Pod"), spec={"volumes": [volume]}))


async def test_a_job_ends_after_its_pods(kube):
    job = kube.create(a("Job"))
    name = until(lambda: kube.kubectl("get", "pods", "-n", "batch", "-l", f"job-name={job['name']}", "-o", "name"))
    pod = a("Pod") | {"name": name.strip().removeprefix("pod/")}
    kube.on(pod, "patch", "--type=merge", "-p", json.dumps({"metadata": {"finalizers": HOLD}}))
    async with leader_with(kube=kube.handler()) as leader:
        leader.use(("kube", job))
        await until_attempts(leader, 1)
        until(lambda: not kube.is_untouched(pod))
        assert (await until_attempts(leader, 2)).failures == 0
        assert leader.driver.one(leader.acquiring(("kube", job))).reason is Reason.RESOURCE_BEING_CLEANED
        kube.let_go(pod)
        until(lambda: kube.find(job) is None)
        assert (await until_attempts(leader, 3)).outcome is CleanupOutcome.DELETED


async def test_only_a_blocking_dependent_is_awaited(kube):
    """The page states this limit, and that a dependent goes although it is no part of the target."""
    owner = kube.create(a("Pod"))
    reference = {"apiVersion": "v1", "kind": "Pod", "name": owner["name"], "uid": kube.find(owner)["uid"]}
    dependent = kube.create(a("Pod"), labels={}, finalizers=HOLD, ownerReferences=[reference])
    async with kube.started() as handler:
        assert await handler.identify_stores() == {"": kube.options["cluster"]}
        assert (await attempt(handler, owner)).verdict is Verdict.ACCEPTED
        until(lambda: kube.find(owner) is None and not kube.is_untouched(dependent))
        assert (await attempt(handler, owner)).verdict is Verdict.ALREADY_GONE
    kube.let_go(dependent)


async def test_a_pod_keeps_its_grace_period(kube):
    pod = kube.create(a("Pod"), spec={"nodeName": "absent", "terminationGracePeriodSeconds": 600})
    async with kube.started() as handler:
        assert [(await attempt(handler, pod)).verdict for _ in range(2)] == [Verdict.ACCEPTED] * 2
    assert kube.find(pod)["deletionGracePeriodSeconds"] == 600


async def test_namespace_is_deleted_with_its_objects(kube):
    namespace = kube.create(a("Namespace"))
    job = kube.create(a("Job") | {"namespace": namespace["name"]}, labels={})
    async with leader_with(kube=kube.handler()) as leader:
        leader.use(("kube", namespace))
        assert leader.driver.one(leader.acquiring(("kube", job), resource="job")).reason is Reason.TARGET_OVERLAPS
        await until_attempts(leader, 1)
        until(lambda: kube.find(namespace) is None)
        assert (await until_attempts(leader, 2)).outcome is CleanupOutcome.DELETED
        leader.use(("kube", job))
        assert (await until_attempts(leader, 1)).outcome is CleanupOutcome.ALREADY_GONE


async def test_externally_deleted_pod_is_already_gone(kube):
    pod = kube.create(a("Pod"), finalizers=HOLD)
    kube.on(pod, "delete", "--wait=false")
    async with leader_with(kube=kube.handler()) as leader:
        leader.use(("kube", pod))
        assert (await until_attempts(leader, 1)).failures == 0
        kube.let_go(pod)
        assert (await until_attempts(leader, 2)).outcome is CleanupOutcome.ALREADY_GONE


@pytest.mark.parametrize("kind", ["Pod", "Namespace"])
async def test_an_object_without_the_label_survives(kube, kind):
    never, other = kube.create(a(kind), labels={}), kube.create(a(kind), labels={"cleanup": "other"})
    late = kube.create(a(kind))
    async with kube.started() as handler:
        assert is_spared(await attempt(handler, never), "lacks the label")
        assert is_spared(await attempt(handler, other), "lacks the label")
        result = await attempt(handler, late, before_deleting=lambda: kube.on(late, "label", "cleanup-"))
        assert is_spared(result, "lacks the label")
    assert all(map(kube.is_untouched, (never, other, late)))


@pytest.mark.parametrize("kind", ["Pod", "Namespace"])
async def test_an_object_recreated_under_the_claim_survives(kube, kind):
    thing = kube.create(a(kind))
    async with kube.started() as handler:
        assert is_spared(await attempt(handler, thing, before_deleting=lambda: kube.recreate(thing)), "re-created")
    assert kube.is_untouched(thing)


async def test_recreated_object_survives_leader_change(kube):
    pod = kube.create(a("Pod"))
    async with leader_with(kube=kube.handler()) as leader:
        leader.use(("kube", pod))
        await until_attempts(leader, 1)
    until(lambda: kube.find(pod) is None)
    kube.create(pod)
    async with leader_with(leader.driver, kube=kube.handler()) as leader:
        dead = await until_attempts(leader, 2)
        assert (dead.state, "re-created" in dead.last_error) == (ResourceState.DEAD_LETTER, True)
        leader.ledger.apply(leader.driver.retrying())
        assert (await until_attempts(leader, 3)).state is ResourceState.DEAD_LETTER
    assert kube.is_untouched(pod)


async def test_an_object_created_after_the_grace_survives(kube):
    late, timely = a("Pod"), a("Pod")
    async with leader_with(kube=kube.handler()) as leader:
        leader.use(("kube", late), grace_ms=1_000)
        leader.use(("kube", timely), resource="timely", grace_ms=3_600_000)
        kube.create(late)
        kube.create(timely)
        leader.ledger.advance(3_600_001)
        assert "was created after" in (await until_attempts(leader, 1)).last_error
        await eventually(lambda: kube.find(timely) is None)
    assert kube.is_untouched(late)


async def test_uid_restricts_cleanup_to_one_object(kube):
    pod = kube.create(a("Pod"))
    first = kube.find(pod)["uid"]
    kube.recreate(pod)
    async with kube.started() as handler:
        assert (await attempt(handler, pod | {"uid": first})).verdict is Verdict.ALREADY_GONE
        assert kube.is_untouched(pod)
        assert (await attempt(handler, pod | {"uid": kube.find(pod)["uid"]})).verdict is Verdict.ACCEPTED


async def test_delete_needs_time_and_observed_identity(kube):
    pod = kube.create(a("Pod"))
    async with kube.started() as handler:
        for call in ({"identity": ABSENT}, {"remaining_s": lambda: 0.0}):
            result = await attempt(handler, pod, **call)
            assert (result.verdict, result.retryable, result.untouched) == (Verdict.FAILED, True, True)
            assert kube.is_untouched(pod)
        result = await attempt(handler, pod, before_deleting=lambda: kube.on(pod, "label", "harmless=change"))
        assert (result.verdict, result.put_off) == (Verdict.ACCEPTED, False)


async def test_custom_kind_is_cleaned_only_while_served(kube):
    widget = a("Widget")
    async with kube.started(kinds=["widgets.example.com", "pods"], **kube.as_admin) as handler:
        await handler.probe()
        with pytest.raises(ObservationError, match="has no namespaced kind"):
            await handler.observe(widget)
        kube.kubectl("apply", "-f-", input=WIDGETS)
        until(lambda: "widgets.example.com" in kube.kubectl("api-resources", "-o", "name"))
        assert (await attempt(handler, kube.create(widget))).verdict is Verdict.ACCEPTED
        until(lambda: kube.find(widget) is None, 90)
        assert (await attempt(handler, widget)).verdict is Verdict.ALREADY_GONE
        kube.kubectl("delete", "-f-", input=WIDGETS)

        async def failure():
            return (await handler.clean(call_of(handler, widget))).error

        assert "404" in await eventually(failure)


async def test_denial_blames_target_only_if_rbac_allows(kube):
    pod = kube.create(a("Pod"), annotations={"precious": "yes"})
    kube.kubectl("apply", "-f-", input=POLICY)
    until(lambda: kube._kubectl("delete", "pod", pod["name"], "-n", "batch", "--dry-run=server").returncode)
    kube.kubectl("create", "role", "reader", "-n", "batch", "--verb=get", "--resource=serviceaccounts")
    async with kube.started(kinds=["pods", "configmaps", "serviceaccounts"]) as handler:
        result = await attempt(handler, pod)
        assert (result.verdict, result.retryable, result.of_target, result.untouched) == (Verdict.FAILED, *[True] * 3)
        with pytest.raises(ObservationError, match="403"):
            await handler.observe(a("ConfigMap"))
        account = a("serviceaccount")
        kube.on(account, "create")
        kube.on(account, "label", "cleanup=garbagetruck")
        kube.kubectl("create", "rolebinding", "reader", "-n", "batch", "--role=reader", "--group=system:authenticated")
        may_read = ("auth", "can-i", "get", "serviceaccounts", "-n", "batch", "--as=anybody")
        until(lambda: not kube._kubectl(*may_read).returncode)
        result = await attempt(handler, account)
        assert (result.verdict, result.of_target, result.untouched) == (Verdict.FAILED, False, True)


async def test_another_cluster_is_not_used(kube):
    async with kube.started(cluster="5f0c2a6e-1b7d-4c39-9e84-3d2f6a1c8b70") as handler:
        for use in (handler.probe, lambda: handler.observe(a("Pod"))):
            with pytest.raises(ObservationError, match=f"belongs to the cluster {kube.options['cluster']}"):
                await use()


async def test_a_rotated_token_is_read(kube, tmp_path):
    kube.kubectl("create", "secret", "generic", "old", "-n", "garbagetruck")
    old = kube.new_token("--bound-object-kind=Secret", "--bound-object-name=old")
    (tmp_path / "ca.crt").write_bytes(kube.ca_file.read_bytes())
    (tmp_path / "token").write_text(old)
    async with kube.started(service_account=str(tmp_path)) as handler:
        assert await handler.observe(a("Pod")) == ABSENT
        kube.kubectl("delete", "secret", "old", "-n", "garbagetruck")

        async def failure():
            return (await handler.clean(call_of(handler, a("Pod")))).error

        assert await eventually(failure, period_s=0.5) == "the server answered 401: Unauthorized"
        (tmp_path / "token").write_text(kube.new_token())
        assert await handler.observe(a("Pod")) == ABSENT


def test_a_kubeconfig_may_embed_certificates(kube, certificates, tmp_path):
    def embedded(file):
        return base64.b64encode(file.read_bytes()).decode()

    kube.kubectl("create", "clusterrolebinding", "n1", "--clusterrole=garbagetruck-cleaner", "--user=n1")
    user = {"client-certificate-data": embedded(certificates / "node.pem")}
    written = kube.kubeconfig_of(**user, **{"client-key-data": embedded(certificates / "node.key")})
    handler = kube.handler(**kube.as_admin | {"kubeconfig": str(tmp_path / "kubeconfig")})
    for authority, said in ((kube.ca_file, ""), (certificates / "stranger.pem", "CERTIFICATE_VERIFY_FAILED")):
        written["clusters"][0]["cluster"] = {"server": kube.url, "certificate-authority-data": embedded(authority)}
        (tmp_path / "kubeconfig").write_text(json.dumps(written | {"current-context": "another"}))
        assert [said in each for each in handler.check()] == ([True] if said else [])


def test_cleanup_survives_holder_and_leader_kill(kube, tmp_path):
    things = job, namespace, pod = a("Job"), a("Namespace"), a("Pod")
    (tmp_path / "kube.toml").write_text(tomlkit.dumps({"handlers": {"kube": {"kind": "kubernetes", **kube.options}}}))
    with steady_cluster(tmp_path / "cluster", handlers=tmp_path / "kube.toml") as cluster:
        run = Line(cluster)
        command = [sys.executable, "-c", HOLDER, cluster.endpoints, json.dumps(things)]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as holder:
            try:
                assert holder.stdout.readline() == b"held\n"
                for each in things:
                    kube.create(each, finalizers=[] if each is namespace else HOLD)
                assert all(map(kube.is_untouched, things))
            finally:
                holder.kill()
        until(lambda: not kube.is_untouched(job) and not kube.is_untouched(pod))
        run("cleanup pause --reason test")  # or the next leader might look while the name is free
        cluster.signal(asyncio.run(cluster.leader()), signal.SIGKILL)
        kube.let_go(job)
        kube.let_go(pod)
        kube.create(pod)
        run("cleanup resume")
        until(lambda: run.name("cleanup list") == pod["name"], period_s=0.5)
        until(lambda: run.name("cleanup list --state dead_letter") == pod["name"], period_s=0.5)
        assert "re-created" in run("cleanup get", pod["name"])[0]
        assert (kube.find(job), kube.find(namespace), kube.is_untouched(pod)) == (None, None, True)
