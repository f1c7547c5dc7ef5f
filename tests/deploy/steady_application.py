"""Runs steady_pod.py as a Deployment, and checks what its pods report."""

import json
from collections import Counter
from contextlib import contextmanager
from pathlib import Path

from tests.deploy.helm_release import IMAGE, get
from tests.support.waiting import until

PATIENCE_S = 240
ENDPOINTS = ",".join(f"truck-{number}.truck-members.apps.svc:7601" for number in range(3))


def deployment(replicas, image):
    container = {
        "name": "steady",
        "image": image,
        "command": ["python3", "-c", Path(__file__).with_name("steady_pod.py").read_text()],
        "env": [
            {"name": "GARBAGETRUCK_ENDPOINTS", "value": ENDPOINTS},
            {"name": "GARBAGETRUCK_TLS_AUTHORITY", "value": "/etc/secrets/api-ca.pem"},
            {"name": "GARBAGETRUCK_TOKEN_FILE", "value": "/etc/secrets/app.token"},
        ],
        "volumeMounts": [{"name": "files", "mountPath": "/srv/uploads"}, {"name": "app", "mountPath": "/etc/secrets"}],
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
    }
    security = {"runAsUser": 1000, "runAsGroup": 1000, "runAsNonRoot": True}
    pod = {
        "securityContext": security | {"seccompProfile": {"type": "RuntimeDefault"}},
        "containers": [container],
        "volumes": [
            {"name": "files", "persistentVolumeClaim": {"claimName": "uploads"}},
            {"name": "app", "secret": {"secretName": "truck-app"}},
        ],
    }
    labels = {"app": "steady"}
    template = {"metadata": {"labels": labels}, "spec": pod}
    spec = {"replicas": replicas, "selector": {"matchLabels": labels}, "template": template}
    return {"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "steady"}, "spec": spec}


class SteadyApplication:
    def __init__(self, desk):
        self._desk = desk

    def hosts(self):
        """The host of each pod that is meant to run."""
        pods = get(self._desk, "pods --selector app=steady")["items"]
        running = [each for each in pods if "deletionTimestamp" not in each["metadata"]]
        return {each["metadata"]["name"]: each["spec"].get("nodeName") for each in running}

    def reports(self, pod="*"):
        files = self._desk.uploads.glob(f"{pod}.report")
        return [line for file in files for line in file.read_text().splitlines()]

    def counts(self, pod="*"):
        return Counter(line.split()[0] for line in self.reports(pod))

    def until_working(self):
        """Wait until each pod has passed on another upload. None may have failed."""
        self._desk.type("kubectl rollout status deployment/steady")
        for pod in self.hosts():
            before = self.counts(pod)["passed"]
            until(lambda: self.counts(pod)["passed"] > before or self.counts()["failed"], PATIENCE_S)  # noqa: B023
        self.assert_none("failed")

    def assert_none(self, event):
        assert [line for line in self.reports() if line.startswith(event)] == []

    def until_cleaned_after(self, pods):
        """Wait until the files of these pods are gone."""
        held = [self._desk.uploads / f"{pod}.held" for pod in pods]
        until(lambda: not any(each.exists() for each in held), PATIENCE_S, period_s=0.5)


@contextmanager
def steady_application(desk, replicas=1, *, image=IMAGE):
    """It loses nothing while the block lasts, and its own files go afterwards. The grace is ten seconds."""
    desk.type("garbagetruck namespace set default --grace-min 10s --timeout 1m")
    (desk.folder / "steady.json").write_text(json.dumps(deployment(replicas, image)))
    desk.type("kubectl apply --filename steady.json")
    application = SteadyApplication(desk)
    application.until_working()
    yield application
    application.until_working()
    pods = application.hosts()
    desk.type("kubectl delete --filename steady.json --cascade=foreground")
    application.assert_none("failed")
    assert [application.reports(pod)[-1] for pod in pods] == ["ended"] * len(pods)
    print("the application reported:", dict(application.counts()))
