"""Records the nodes' configurations that a release's `init`, chart and other deployment files give.

`python -m tests.deploy.released_deployments CHECKOUT FILE` writes the record of the release in CHECKOUT. It needs helm.
The tokens whose proofs a record has belong to no cluster that ever ran.
"""

import json
import sys
import tempfile
from pathlib import Path

from tests.deploy.files import rendered, run

MACHINE = ("--node=n1.example.com", "--root=/srv/uploads")
RELEASE = ("--kubernetes=apps/truck", "--image=example.com/garbagetruck", "--claim=uploads")
DATABASE = "postgresql://truck@db.example.com/truck"
RUNS_OF_INIT = {
    "one machine": [MACHINE],
    "loopback": [("--node=localhost", "--root=/srv/uploads")],
    "scratch at first": [(*MACHINE, "--scratch=/srv/scratch", f"--postgres={DATABASE}?sslrootcert=system")],
    "scratch later": [MACHINE, ("--scratch=/srv/scratch",)],
    "database without sslmode": [(*MACHINE, f"--postgres={DATABASE}")],
}
VALUES = {
    "founding": {"found": True},
    "own certificates": {"tls": {"nodeSecret": "nodes", "apiSecret": "api"}},
    "scratch disk": {"config": '[handlers.scratch]\nkind = "worker"\nper_host = true'},
    "proxy": {"config": '[storage]\nkind = "postgres"\ndsn = "postgresql://truck@127.0.0.1/truck"'},
    "secret database without sslmode": {
        "config": '[storage]\nkind = "postgres"',
        "env": [{"name": "GARBAGETRUCK_STORAGE_DSN", "value": DATABASE}],
    },
}


def init(checkout, folder, flags):
    run(sys.executable, "-c", "from garbagetruck.cli.app import app; app()", "init", folder, *flags, cwd=checkout)


def render_pod(chart, *flags, values=""):
    made = rendered("truck", chart, "--namespace=apps", *flags, input=values)
    variables = made["StatefulSet", "truck"]["spec"]["template"]["spec"]["containers"][0]["env"]
    return {
        "files": {"node.toml": made["ConfigMap", "truck"]["data"]["node.toml"]},
        "variables": {each["name"]: each.get("value", "truck-0") for each in variables},
    }


def list_deployments(checkout, work):
    for name, runs in RUNS_OF_INIT.items():
        for flags in runs:
            init(checkout, work / name, flags)
        (config,) = (work / name).glob("*/node.toml")
        files = {each: config.with_name(each).read_text() for each in ("node.toml", "grants.toml")}
        yield f"init, {name}", {"files": files, "variables": {}}
    init(checkout, release := work / "release", (*RELEASE, f"--postgres={DATABASE}"))
    yield "init, Kubernetes without sslmode", render_pod(release / "chart", f"--values={release}/values.yaml")
    for name, values in VALUES.items():
        flags = ("--values=-", "--set=image.repository=example")
        yield f"chart, {name}", render_pod(checkout / "deploy/helm", *flags, values=json.dumps(values))
    for name in ("compose", "image", "systemd"):
        own = {"NODE_ID": "n1", "RAFT_TLS_CERTIFICATE": "n1.pem", "RAFT_TLS_KEY": "n1.key"} if name == "compose" else {}
        text = (checkout / "deploy" / name / "node.toml").read_text().replace("@NODE@", "n1")
        yield name, {"files": {"node.toml": text}, "variables": {f"GARBAGETRUCK_{key}": own[key] for key in own}}


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        record = dict(list_deployments(Path(sys.argv[1]).resolve(), Path(temporary)))
    Path(sys.argv[2]).write_text(json.dumps(record, indent=1) + "\n")
