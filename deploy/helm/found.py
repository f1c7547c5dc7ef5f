"""The init container of a member: it bootstraps an empty volume, at most once for each pod's name.

The ConfigMap RELEASE-founders lists these founders. The pods write it, and Helm does not own it, so no rollback or
reinstallation resets it. A node starts only after its record is written. So a founder without a record has never voted.

It uses only the standard library and `serve --init-only`, so that it works with the image of any version.
"""

import json
import os
import ssl
import subprocess
import sys
from http import HTTPStatus
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener

FOUNDERS = Path("/etc/garbagetruck/founders")
ACCOUNT = Path("/run/founding")
"""The pod's token, and the kubelet's copy of the record, which may be behind."""
API_TIMEOUT_S = 30


def found(pod: str, founders: str) -> str:
    """Prepare the volume if this pod may still found. Returns a line for the log."""
    name = pod.rpartition("-")[0] + "-founders"
    if pod not in founders.split():
        return f"{pod} founds nothing"
    recorded = {pod: founders} if (ACCOUNT / pod).exists() else read_record(name)
    if pod in recorded or set(recorded.values()) - {founders}:
        return f"{pod} founds nothing: the ConfigMap {name} shows that the cluster was founded before"
    if code := subprocess.call(["garbagetruck", "serve", "--bootstrap", "--init-only"]):  # noqa: S607 - the image's PATH
        sys.exit(code)
    record = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {pod: founders}}
    call("PATCH", f"{name}?fieldManager={pod}", json.dumps(record).encode())
    return f"{pod} is a founder, and the ConfigMap {name} records it"


def read_record(name: str) -> dict[str, str]:
    try:
        return dict(call("GET", name).get("data", {}))
    except HTTPError as error:
        if error.code != HTTPStatus.NOT_FOUND:
            raise
        return {}


def call(method: str, path: str, body: bytes | None = None) -> Any:
    """Call Kubernetes about a ConfigMap. A PATCH is a server-side apply, which creates it or adds to it."""
    host, port = os.environ["KUBERNETES_SERVICE_HOST"], os.environ["KUBERNETES_SERVICE_PORT"]
    server = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    namespace, token = ((ACCOUNT / each).read_text() for each in ("namespace", "token"))
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/apply-patch+yaml"}
    request = Request(f"https://{server}/api/v1/namespaces/{namespace}/configmaps/{path}", body, headers, method=method)
    opener = build_opener(ProxyHandler({}), HTTPSHandler(context=ssl.create_default_context(cafile=ACCOUNT / "ca.crt")))
    with opener.open(request, timeout=API_TIMEOUT_S) as response:
        return json.load(response)


if __name__ == "__main__":
    try:
        sys.stdout.write(found(os.environ["GARBAGETRUCK_NODE_ID"], FOUNDERS.read_text()) + "\n")
    except OSError as error:
        sys.exit(f"the founding cannot be recorded: {error}; let this container reach the API of Kubernetes")
