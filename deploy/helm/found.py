"""The init container of a member: it bootstraps an empty volume, at most once for each pod's name.

The ConfigMap RELEASE-founders lists these founders. The pods write it, without any label or owner, so no rollback,
reinstallation or pruning resets it. A founder's node starts only after its record is written. So a founder without a
record has never voted.

During a restore this container waits, so that no node runs, and the operator can run `snapshot restore` in it.

It uses only the standard library and `serve`, so that it also works with the image of the last release.
"""

import json
import os
import signal
import ssl
import subprocess
import sys
import time
from http import HTTPStatus
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener

FOUNDERS = Path("/etc/garbagetruck/founders")
MAY_FOUND_LATER = Path("/etc/garbagetruck/may-found-later")
RESTORING = Path("/etc/garbagetruck/restoring")
RESTORED_POD = Path("/etc/garbagetruck/restored-pod")
DATA = Path("/var/lib/garbagetruck/node")
ACCOUNT = Path("/run/founding")
"""The pod's token, and the kubelet's copy of the record, which may be behind."""
API_TIMEOUT_S = 30
POLL_S = 1


def main() -> None:
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("stopped"))  # a container's first process would ignore it
    wait_for_restore()
    check_owner()
    pod = os.environ["GARBAGETRUCK_NODE_ID"]
    wait_for_founding(pod)
    wait_for_restore()  # setting `restoring` also ends the wait for a founding
    check_restored(pod, RESTORED_POD.read_text())
    try:
        log(found(pod, FOUNDERS.read_text()))
    except OSError as error:
        sys.exit(f"the founding cannot be recorded: {error}; let this container reach the API of Kubernetes")
    if not path_exists(DATA):
        log(
            "the volume is empty, so the node waits for `garbagetruck member add`. If half of the volumes or more are"
            ' lost, see "Restore" in `garbagetruck docs deploy/helm`'
        )


def log(line: str) -> None:
    sys.stdout.write(f"{line}\n")
    sys.stdout.flush()


def wait_for_restore() -> None:
    if path_exists(RESTORING):
        log("the node waits until you upgrade the release without `restoring`; see `garbagetruck docs deploy/helm`")
    while path_exists(RESTORING):
        time.sleep(POLL_S)


def check_owner() -> None:
    """Exit if the data folder is closed to this user, as after a change of `runAsUser`, or cannot be created."""
    if not path_exists(DATA) and not os.access(DATA.parent, os.W_OK | os.X_OK):
        sys.exit(
            f"this pod runs as user {os.geteuid()}, who cannot write to its volume at {DATA.parent};"
            " set podSecurityContext.fsGroup, unless your platform assigns one"
        )
    if path_exists(DATA) and not os.access(DATA, os.R_OK | os.W_OK | os.X_OK):
        owner = DATA.stat().st_uid
        sys.exit(
            f"{DATA} belongs to user {owner}, and this pod runs as user {os.geteuid()};"
            f" set podSecurityContext.runAsUser back, or change the owner with `--set previousUser={owner}`;"
            " see `garbagetruck docs deploy/helm`"
        )


def check_restored(pod: str, restored_pod: str) -> None:
    """Exit unless only the chosen pod has restored data. Two would be two clusters, and delete each other's files."""
    if pod != restored_pod and is_newly_restored(DATA):
        sys.exit(
            f"{pod} has restored data, but only {restored_pod} may start from a restore. If you have restored no other"
            f" pod, set the value restoredPod to {pod}. Otherwise run `kubectl delete pvc/data-{pod} pod/{pod}`, and add"
            " this pod as a member"
        )


def is_newly_restored(folder: Path) -> bool:
    """Whether a restore has written the data folder, and no node has run on it yet."""
    identity = read_json(folder / "node.json")
    is_restored = identity.get("incarnation", 1) > 1 and not identity.get("joined")
    return is_restored and not identity["has_journal"]


def wait_for_founding(pod: str) -> None:
    """Wait while nothing shows that a cluster exists, and `found` may still be set.

    Only this container can found, and Kubernetes would not run it again for a new value. A cluster may exist without a
    record, so the node runs here meanwhile, and the wait also ends when a cluster lets it in.
    """
    release = pod.rpartition("-")[0]
    has_record = any(ACCOUNT.glob(f"{release}-*"))
    is_unused = not path_exists(DATA) or has_only_waited_to_join(DATA)
    if has_record or not is_unused or not path_exists(MAY_FOUND_LATER):
        return
    log("nothing was founded; to begin a new cluster, set the value `found` to true. This pod waits until then")
    with subprocess.Popen(["garbagetruck", "serve", "--join"]) as node:  # noqa: S607 - the image's PATH
        try:
            while path_exists(MAY_FOUND_LATER) and not has_been_in_a_cluster(DATA):
                if node.poll() is not None:
                    sys.exit(node.returncode or "the node has stopped")
                time.sleep(POLL_S)
        finally:
            node.terminate()


def found(pod: str, founders: str) -> str:
    """Prepare the volume if this pod may still found. Returns a line for the log."""
    name = pod.rpartition("-")[0] + "-founders"
    if pod not in founders.split():
        return f"{pod} founds nothing"
    recorded = {pod: founders} if path_exists(ACCOUNT / pod) else read_record(name)
    if pod in recorded or set(recorded.values()) - {founders}:
        return f"{pod} founds nothing: the ConfigMap {name} shows that the cluster was founded before"
    if has_only_waited_to_join(DATA):
        DATA.rename(DATA.with_name(f"unused-{time.time_ns()}"))
    if code := subprocess.call(["garbagetruck", "serve", "--bootstrap", "--init-only"]):  # noqa: S607 - the image's PATH
        sys.exit(code)
    record = {"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {pod: founders}}
    call("PATCH", f"{name}?fieldManager={pod}", json.dumps(record).encode())
    return f"{pod} is a founder, and the ConfigMap {name} records it"


def has_only_waited_to_join(folder: Path) -> bool:
    """Whether the data folder is that of a node which no cluster has let in, as after installing without `found`.

    Such a node has never voted, so its folder counts as empty. Left in place, it would never found.
    """
    return bool(read_json(folder / "node.json").get("joined")) and not has_been_in_a_cluster(folder)


def has_been_in_a_cluster(folder: Path) -> bool:
    has_applied_entries = read_json(folder / "raft/founding.json").get("origin") or path_exists(folder / "members.json")
    snapshots = folder / "raft/snapshots"
    has_snapshot = path_exists(snapshots) and any(snapshots.iterdir())
    return bool(has_applied_entries) or has_snapshot


def path_exists(path: Path) -> bool:
    """Whether the path exists. Unlike `Path.exists`, this raises, so that an unreadable volume is not called empty."""
    try:
        path.stat()
    except FileNotFoundError, NotADirectoryError:
        return False
    return True


def read_json(file: Path) -> dict[str, Any]:
    return dict(json.loads(file.read_bytes())) if path_exists(file) else {}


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
    tls = ssl.create_default_context(cafile=ACCOUNT / "ca.crt")
    tls.verify_flags &= ~ssl.VERIFY_X509_STRICT  # it would reject the authorities of old EKS clusters
    opener = build_opener(ProxyHandler({}), HTTPSHandler(context=tls))
    with opener.open(request, timeout=API_TIMEOUT_S) as response:
        return json.load(response)


if __name__ == "__main__":
    main()
