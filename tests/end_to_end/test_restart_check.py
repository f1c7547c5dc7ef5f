"""`status --safe-to-stop` predicts whether a real node comes back. One case of each symptom is tried with a restart."""

import asyncio
import datetime as dt
import signal
import time
import tomllib

import pytest
import tomlkit

from garbagetruck.cluster.access.issuing import (
    client_certificate_uri,
    encoded,
    make_api,
    make_authority,
    make_client_certificate,
    make_node,
)
from tests.cluster_fixtures.command_line import Line
from tests.cluster_fixtures.local import LocalCluster
from tests.support.certificates import pem_of, redated
from tests.support.waiting import eventually, until

pytestmark = pytest.mark.long

VALID = {"now": dt.datetime.now(dt.UTC), "days": 1}
NODES_CA, API_CA, OTHER_CA = (make_authority(name, **VALID) for name in ("nodes", "api", "other"))
REFUSAL = "not safe to stop one: n3 would not come back if it were restarted now: "


class Site:
    """Three nodes with TLS, grants and a handler's secret. Each has its own files, and the cases change those of n3."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.n3 = cluster.nodes["n3"]
        self.line = Line(cluster, only="n1")
        self.log_start = 0

    def file(self, name, node="n3"):
        return self.cluster.folder / f"{node}-{name}"

    def put(self, name, signed, node="n3"):
        for suffix, content in zip(("pem", "key"), encoded(signed), strict=True):
            self.file(f"{name}.{suffix}", node).write_bytes(content)

    def configure(self, table, node="n3", **values):
        path = self.cluster.nodes[node].config
        config = tomllib.loads(path.read_text())
        config.setdefault(table, {}).update(values)
        path.write_text(tomlkit.dumps(config))

    def secure(self, node):
        def path(name):
            return str(self.file(name, node))

        self.put("node", node_certificate(NODES_CA, node), node)
        self.put("api", make_api(API_CA, ["localhost"], **VALID), node)
        self.put("ca", NODES_CA, node)
        self.put("clients", API_CA, node)
        self.file("secret", node).write_text("a secret")
        grants = {"ann": {"role": "admin", "namespaces": ["*"], "proofs": [client_certificate_uri("ann")]}}
        self.file("grants", node).write_text(tomlkit.dumps(grants))
        port = self.cluster.base_port + 3 + int(node[1])
        self.configure("raft", node, tls_certificate=path("node.pem"), tls_key=path("node.key"))
        self.configure("raft", node, tls_authority=path("ca.pem"))
        self.configure("api_tls", node, certificate=path("api.pem"), key=path("api.key"))
        self.configure("api_tls", node, certificates_listen=f"127.0.0.1:{port}", client_authority=path("clients.pem"))
        self.configure("access", node, mode="enforce" if node == "n3" else "observe", grants=path("grants"))
        self.configure("handlers", node, hook=self.hook({"file": path("secret")}))

    def hook(self, secret):
        place = {"base_url": f"http://{self.n3.http}/unused", "allow_addresses": ["127.0.0.1"]}
        return {"kind": "http", "headers": {"Authorization": secret}, **place}

    def verdict(self):
        return self.line("status --safe-to-stop", exits=None)[0]

    def until_safe(self):
        until(lambda: "; safe to stop one" in self.verdict(), period_s=0.5)

    def restart(self, **environ):
        if self.n3.alive:
            self.cluster.signal("n3", signal.SIGKILL)
        self.log_start = len(self.cluster.log_of("n3"))
        self.cluster.serve("n3", **environ)

    def has_logged(self, text):
        return text in str(self.cluster.log_of("n3")[self.log_start :])


def node_certificate(authority, node="n3"):
    return make_node(authority, cluster_id="tests", node_id=node, **VALID)


def expired(signed, authority):
    return redated(signed, authority, time.time() - 600, time.time() - 60)


def change_ca_of_one_node(site):
    site.file("ca.pem").write_bytes(pem_of(NODES_CA, OTHER_CA))
    site.put("node", node_certificate(OTHER_CA))


@pytest.fixture(scope="module")
def secured(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("secured"), spare=3) as cluster:
        asyncio.run(cluster.until_all_serve())
        site = Site(cluster)
        cluster.kill_supervisor()
        for node in cluster.nodes:
            cluster.signal(node, signal.SIGKILL)
            site.secure(node)
            cluster.serve(node)
        yield site


@pytest.fixture
def site(secured):
    secured.until_safe()
    paths = (*secured.cluster.folder.glob("n3-*"), secured.n3.config, secured.n3.data_dir / "node.json")
    pid = secured.n3.pid
    saved = {path: path.read_bytes() for path in paths}
    yield secured
    for path, content in saved.items():
        path.write_bytes(content)
    if secured.n3.pid != pid:
        secured.restart()


FAULTS = {
    "expired node": (lambda site: site.put("node", expired(node_certificate(NODES_CA), NODES_CA)), "tls renew"),
    "expired CA": (lambda site: site.put("ca", expired(NODES_CA, NODES_CA)), "has expired"),
    "other node": (lambda site: site.put("node", node_certificate(NODES_CA, "n2")), "is not valid for"),
    "unknown CA": (change_ca_of_one_node, "is not trusted by n1"),
    "lost key": (lambda site: site.file("node.key").unlink(), "raft.tls_key"),
    "bad API key": (lambda site: site.file("api.key").write_text("?"), "api_tls.key"),
    "expired API": (
        lambda site: site.put("api", expired(make_api(API_CA, ["localhost"], **VALID), API_CA)),
        "api_tls.certificate",
    ),
    "swapped clients' CA": (lambda site: site.put("clients", OTHER_CA), "keep the old CA"),
    "shared CA": (lambda site: site.file("ca.pem").write_bytes(pem_of(NODES_CA, API_CA)), "pass for a node"),
    "grants": (lambda site: site.file("grants").write_text("["), "access.grants"),
    "typo": (lambda site: site.configure("raft", hartbeat="1s"), "did you mean"),
    "handler": (lambda site: site.configure("handlers", more={"kind": "http"}), "handlers.more"),
    "secret": (lambda site: site.file("secret").unlink(), "n3-secret"),
    "identity": (lambda site: (site.n3.data_dir / "node.json").unlink(), "node.json"),
    "level": (lambda site: site.configure("node", feature_level=13), "node.feature_level"),
}
"""(what goes wrong, a part of the verdict)"""


def cause_fault(site, name):
    fault, cause = FAULTS[name]
    fault(site)
    until(lambda: cause in site.verdict().partition(REFUSAL)[2], period_s=0.5)


@pytest.mark.parametrize("name", FAULTS)
def test_a_node_knows_that_it_could_not_come_back(site, name):
    cause_fault(site, name)
    site.line("status --safe-to-stop", exits=1)


@pytest.mark.parametrize(
    ("name", "event"), [("unknown CA", "no_majority"), ("grants", "grants_not_taken"), ("level", "")]
)
def test_restart_proves_the_verdict_right(site, name, event):
    """Without an event, the node exits."""
    cause_fault(site, name)
    site.restart()
    until(lambda: site.has_logged(event) if event else not site.n3.alive, period_s=0.5)


def test_renewing_in_place_makes_it_safe_again(site):
    site.put("node", redated(node_certificate(NODES_CA), NODES_CA, time.time() - 600, time.time() + 3))
    until(lambda: REFUSAL in site.verdict())
    site.put("node", node_certificate(NODES_CA))
    site.until_safe()


def test_changes_that_need_a_restart_do_not_forbid_it(site):
    site.configure("api_tls", key=str(site.file("api.key").rename(site.file("moved.key"))))
    site.configure("access", mode="observe")
    site.file("grants").write_text("[")
    site.file("ca.pem").write_bytes(pem_of(expired(OTHER_CA, OTHER_CA), NODES_CA))
    until(lambda: site.has_logged("settings_not_taken"))
    site.until_safe()
    site.configure("handlers", hook=site.hook({"env": "NEW_SECRET"}))
    until(lambda: site.has_logged("NEW_SECRET"))
    site.until_safe()
    site.restart(NEW_SECRET="a secret")
    site.until_safe()


async def test_only_a_certificate_that_lapses_is_critical(site, driver):
    def issue(left_s):
        ends_s = time.time() + left_s
        site.put("client", redated(make_client_certificate(API_CA, "ann", **VALID), API_CA, ends_s - 86_400, ends_s))

    async def expiry_warnings():
        await driver("listed", "namespaces")
        status = await site.cluster.status("n1")
        return [
            "critical" if each in status.critical_warnings else each for each in status.warnings if "expire" in each
        ]

    async def is_quiet():
        return await expiry_warnings() == []

    issue(left_s=3_600)
    tls = {
        "authority": site.file("clients.pem"),
        "certificate": site.file("client.pem"),
        "key": site.file("client.key"),
    }
    await driver("connect", f"127.0.0.1:{site.cluster.base_port + 4}", tls=tls, timeoutMs=30_000)
    assert await expiry_warnings() == ["critical"]
    issue(left_s=43_200)  # it must expire before its authority, or the node would track only that
    await eventually(is_quiet, period_s=0.5)
