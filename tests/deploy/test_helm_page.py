"""helm.md runs as printed on real kubelets, and an application loses nothing meanwhile."""

import json
import re
from contextlib import contextmanager

import pytest

from tests.architecture.checkout import ROOT
from tests.deploy.helm_release import PAGE, get, grace_ms, installed, node_pods
from tests.deploy.steady_application import PATIENCE_S, steady_application
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(2_400)

RESTORE = {
    "Stop the nodes",
    "From PostgreSQL",
    "From a remaining volume",
    "From a snapshot file",
    "Start the nodes",
}
"""test_helm_restore.py follows these sections, and test_helm_mistakes.py the next two."""
MISTAKES = {"Nodes that cannot start", "Change the user"}
RENDERED = {"Argo CD, or `helm template`"}
"""test_helm_template.py follows this section."""
OPEN_CONSOLE = """
import http.client, ssl
context = ssl.create_default_context(cafile="/etc/secrets/api-ca.pem")
for host in ("truck.apps.svc", "other"):
    connection = http.client.HTTPSConnection("truck.apps.svc", 7201, context=context)
    connection.request("GET", "/", headers={"Host": f"{host}:7201"})
    print(f"{host}:{connection.getresponse().status != 421}")
"""
KEEPS_AN_AVATAR = """
with garbagetruck.temp_file() as upload:
    ticket = upload.hand_over("7d")
with garbagetruck.use(ticket) as upload:
    upload.keep_as(upload.path.parent / "avatar.jpg")
    upload.end_ticket()
"""


def pod_ids(desk):
    return {each["metadata"]["uid"] for each in node_pods(desk).values()}


@contextmanager
def restarting_every_pod(desk):
    before = pod_ids(desk)
    yield
    desk.type("kubectl rollout status statefulset/truck")
    assert not before & pod_ids(desk)


def voters(desk):
    """The disk id of each voter."""
    members = json.loads(desk.type("garbagetruck member list -o json --timeout 1m"))["members"]
    return {each["id"]: each["disk_id"] for each in members if each["role"] == "voter"}


def in_example(desk, command):
    return desk.type(f"kubectl exec deployment/truck-example -- {command}")


def test_readme_example_runs_as_the_chosen_user(kubernetes, sandbox):
    with installed(kubernetes) as desk:
        assert grace_ms(desk) == 900_000
        desk.type("garbagetruck namespace set default --grace-min 2s")
        example = re.search(r"(?s)```python\n(import .*?)```", (ROOT / "README.md").read_text())[1]
        (desk.folder / "readme.py").write_text(f"{example}{KEEPS_AN_AVATAR}\nprint(work.path.name)")
        folder = desk.type("kubectl exec --stdin deployment/truck-example -- python3 < readme.py").strip()
        assert sandbox.owner(desk.uploads / "avatar.jpg") == (1000, 1000)
        until(lambda: not (desk.uploads / folder).exists())
        assert folder in desk.type("kubectl exec truck-0 -- garbagetruck trash list --root /srv/uploads")

        for host in ("truck", "truck.apps.svc.cluster.local", "truck-1.truck-members.apps.svc.cluster.local"):
            assert "truck-2" in in_example(desk, f"garbagetruck member list --endpoints {host}:7601")
        assert "UNAUTHENTICATED" in in_example(desk, "sh -c '! GARBAGETRUCK_TOKEN_FILE= garbagetruck lease list'")
        (desk.folder / "console.py").write_text(OPEN_CONSOLE)
        said = desk.type("kubectl exec --stdin deployment/truck-example -- python3 < console.py")
        assert said.split() == ["truck.apps.svc:True", "other:False"]


def test_operating_the_cluster_loses_nothing(kubernetes):
    with kubernetes.postgres() as database, installed(kubernetes) as desk, steady_application(desk) as application:
        before = pod_ids(desk)
        desk.follow(PAGE, "Change something")
        until(lambda: "carts" in desk.type("garbagetruck handler list"), PATIENCE_S, period_s=2)
        assert pod_ids(desk) == before
        assert get(desk, "configmap/truck")["data"]["founders"] == ""

        with restarting_every_pod(desk):
            desk.follow(PAGE, "Restart or upgrade")
        with restarting_every_pod(desk):
            desk.type("helm upgrade truck truck/chart --values truck/values.yaml --set podAnnotations.a=b --wait")
        with restarting_every_pod(desk):
            desk.follow(PAGE, "Roll back")
        with restarting_every_pod(desk):
            desk.type(f"echo {database.password} > db.password; echo '{database.authority}' > db.pem")
            desk.follow(PAGE, "Back up")

        desk.follow(PAGE, "Grow from three to five")
        five = voters(desk)
        desk.follow(PAGE, "Replace a node")
        assert [name for name, disk in voters(desk).items() if five[name] != disk] == ["truck-2"]
        assert len(five) == len(voters(desk)) == 5
        desk.follow(PAGE, "Shrink again")
        assert [*voters(desk)] == [*node_pods(desk)] == ["truck-0", "truck-1", "truck-2"]

        application.assert_none("unavailable")
        assert desk.unread(PAGE) == RESTORE | MISTAKES | RENDERED
