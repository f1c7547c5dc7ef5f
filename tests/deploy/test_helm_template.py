"""What `helm template` renders, applied with `kubectl` as Argo CD does, founds one cluster on real kubelets."""

import json

import pytest
import yaml

from tests.deploy.helm_release import IMAGE, PAGE, commands_in, empty_namespace, get, grace_ms, node_pods
from tests.deploy.steady_application import PATIENCE_S
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(2_400)

SECTION = "Argo CD, or `helm template`"
INIT = f"garbagetruck init truck --kubernetes apps/truck --image {IMAGE} --claim uploads"
RENDER = "helm template truck truck/chart --namespace apps --values truck/values.yaml"
PODS = ("truck-0", "truck-1", "truck-2")
OF_RELEASE = "--selector app.kubernetes.io/instance=truck"
USER = 1_000_680_000
DSN = "postgresql://garbagetruck@127.0.0.1/garbagetruck?sslmode=require"
FORWARD = """
import asyncio, signal, sys

async def copy(reader, writer):
    while data := await reader.read(65536):
        writer.write(data)
        await writer.drain()
    writer.close()

async def forward(reader, writer):
    answers, requests = await asyncio.open_connection("db.example.com", 5432)
    await asyncio.gather(copy(reader, requests), copy(answers, writer))

async def main():
    await (await asyncio.start_server(forward, "127.0.0.1", 5432)).serve_forever()

signal.signal(signal.SIGTERM, lambda *_: sys.exit())
asyncio.run(main())
"""
PROXY = {
    "name": "proxy",
    "image": IMAGE,
    "command": ["python3", "-c", FORWARD],
    "restartPolicy": "Always",
    "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
}


def change_values(desk, **changes):
    """Edit the values, let `init` check them, and apply the Secrets."""
    file = desk.folder / "truck/values.yaml"
    file.write_text(yaml.safe_dump(yaml.safe_load(file.read_text()) | changes))
    desk.type(commands_in(desk.type("garbagetruck init truck"))[0])


def sync(desk, flags=""):
    desk.type(f"{RENDER} | kubectl apply {flags} --filename -")


def until_every_log(desk, container, shows):
    def shows_it(pod):
        return shows in desk.type(f"kubectl logs --namespace apps {pod} --container {container} || true")

    until(lambda: all(map(shows_it, PODS)), PATIENCE_S, period_s=1)


def containers(desk):
    """The id of every container of the nodes' pods. A restart changes it."""
    statuses = [each["status"] for each in node_pods(desk).values()]
    return {each["containerID"] for pod in statuses for each in pod["initContainerStatuses"] + pod["containerStatuses"]}


def lose_every_volume(desk):
    desk.type(f"kubectl delete pvc {OF_RELEASE} --wait=false && kubectl delete pod {OF_RELEASE}")


def assert_cleans_as_the_assigned_user(desk, sandbox):
    assert desk.type("kubectl exec truck-0 --container node -- id").startswith(f"uid={USER} gid=0(root)")
    desk.type("garbagetruck namespace set default --grace-min 2s")
    program = (
        "from garbagetruck import temp_dir\nwith temp_dir() as work: (work.path / 'a').touch(); print(work.path.name)"
    )
    folder = desk.type(f'kubectl exec deployment/truck-example -- python3 -c "{program}"').strip()
    until(lambda: not (desk.uploads / folder).exists(), PATIENCE_S)
    assert folder in desk.type("kubectl exec truck-0 -- garbagetruck trash list --root /srv/uploads")
    assert sandbox.owner(desk.uploads / ".garbagetruck-trash")[0] == USER
    desk.type("until garbagetruck status --strict; do sleep 1; done")


def assert_syncs_change_nothing(desk):
    before = containers(desk), get(desk, "configmap/truck-founders")
    sync(desk, f"--prune {OF_RELEASE} --prune-allowlist core/v1/ConfigMap")
    for flags in ("", "--server-side --field-manager argocd-controller"):
        desk.type(f"{RENDER} | kubectl diff {flags} --filename -")
        sync(desk, flags)
    assert get(desk, "statefulset/truck")["metadata"]["generation"] == 1
    assert (containers(desk), get(desk, "configmap/truck-founders")) == before


def assert_restores_through_the_proxy(desk):
    change_values(desk, restoring=True)
    sync(desk)
    desk.type(f"kubectl delete pod {OF_RELEASE}")
    desk.follow(PAGE, "Stop the nodes", replace={"garbagetruck init truck | sh -e": "true"})
    desk.type(f"restore truck-0 '{DSN}'")
    change_values(desk, restoring=False, incarnation=2)
    sync(desk)
    desk.type("until garbagetruck member list; do sleep 1; done")
    assert grace_ms(desk) == 2_000


def test_syncs_found_one_cluster_under_an_assigned_user(kubernetes, sandbox):
    with kubernetes.postgres() as database, empty_namespace(kubernetes) as desk:
        kubernetes.assign_user("apps", USER)
        desk.type(f"{INIT} --postgres '{DSN}'")
        desk.type(f"echo {database.password} > truck/secrets/db.password")
        change_values(desk, found=True, podSecurityContext=None, extraContainers=[PROXY], podLabels={"team": "a"})
        assert "10001" not in desk.type(f"{RENDER}; cat truck/example.yaml")
        sync(desk)
        desk.type("kubectl apply --filename truck/example.yaml")
        desk.follow(PAGE, "Check it")
        desk.type("kubectl rollout status statefulset/truck")
        assert grace_ms(desk) == 900_000
        assert_cleans_as_the_assigned_user(desk, sandbox)
        assert_syncs_change_nothing(desk)

        desk.type("garbagetruck snapshot create")
        lose_every_volume(desk)
        sync(desk)
        until_every_log(desk, "found", "shows that the cluster was founded before")
        until_every_log(desk, "node", "waiting_to_be_let_in")
        assert not get(desk, "statefulset/truck")["status"].get("readyReplicas")
        assert_restores_through_the_proxy(desk)


def test_found_that_is_set_late_reaches_the_waiting_pods(kubernetes):
    with empty_namespace(kubernetes) as desk:
        desk.type(commands_in(desk.type(INIT))[0])
        sync(desk)
        until_every_log(desk, "found", "waiting_to_be_let_in")
        desk.follow(PAGE, SECTION)
        desk.type("kubectl apply --filename truck/example.yaml")
        desk.follow(PAGE, "Check it")
        assert grace_ms(desk) == 900_000
        assert tuple(get(desk, "configmap/truck-founders")["data"]) == PODS
        assert get(desk, "statefulset/truck")["metadata"]["generation"] == 1

        assert_replaces_a_node_without_the_record(desk)


def assert_replaces_a_node_without_the_record(desk):
    """Without the record, the new pod cannot tell that a cluster exists, until that lets it in."""
    desk.type("kubectl delete configmap/truck-founders")
    desk.type("garbagetruck member remove truck-2 && kubectl delete pvc/data-truck-2 pod/truck-2")
    log = "kubectl logs truck-2 --container found || true"
    until(lambda: "nothing was founded" in desk.type(log), PATIENCE_S, period_s=1)
    host = "truck-2.truck-members.apps.svc.cluster.local"
    desk.type(
        f"garbagetruck member add truck-2 --api {host}:7101 --http {host}:7201 --raft {host}:7301 --peer {host}:7501"
    )
    desk.type("kubectl rollout status statefulset/truck")
    members = json.loads(desk.type("garbagetruck member list -o json"))["members"]
    assert [each["role"] for each in members] == ["voter"] * 3
