"""The production page's cluster, on plain processes. Its database can be cut off."""

import json
import os
import re
import shutil
import ssl
import time
from contextlib import ExitStack, closing, contextmanager
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener

import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.cluster_fixtures.local import STEADY
from tests.cluster_fixtures.pages import blocks
from tests.deploy.database import database
from tests.deploy.stand_ins import Systemd
from tests.hosts.relay import Relay
from tests.support.waiting import until

RECOVERY = "docs/operations/disaster-recovery.md"
WHEN_TO_RESUME = "as soon as your programs can reach the cluster"
LOST_S = 5
GRACE_S = 10
NAMESPACES = {"python": "default", "node": "default", "render": "render"}
"""Of each service. Its grant allows only its own folder, so it needs a ticket for a thing of another."""
GRANT = """cat >> production/grants.toml <<EOF

[{name}]
role = "client"
proofs = ["$(garbagetruck access token --save {name}.token)"]
namespaces = ["{namespace}"]
resources = ["{name}/"]
cleanups = ["file:/srv/uploads/{name}/"]
EOF"""


class Production(Systemd):
    def __init__(self, folder, to_database):
        super().__init__(folder, f"truck@{to_database.address}")
        self.to_database = to_database
        self.recovery_commands = []
        """What was typed from the page on disaster recovery."""

    def follow(self, heading, *, page=None, part=slice(None), **renamed):
        if page == RECOVERY:
            section = [block for block in blocks(page) if block.heading == heading][part]
            self.recovery_commands += [each for block in section for each in block.commands]
        return super().follow(heading, page=page, part=part, **renamed)

    def launch(self, node, arguments, variables):
        return super().launch(node, arguments, variables | STEADY)

    def type(self, command, node=None):
        """The machines share the workstation's folder."""
        if command.startswith("scp "):
            return ""
        return super().type(command.replace("-o garbagetruck ~/", ""), node)

    def ask(self, command):
        return json.loads(self.type(f"garbagetruck {command} -o json 2> /dev/null"))

    def status(self):
        print(text := self.type("garbagetruck status || [ $? = 1 ]"))
        return text

    def scrape(self, node):
        trust = HTTPSHandler(context=ssl.create_default_context(cafile=self.operator / "tls/api-ca.pem"))
        token = (self.operator / "monitor.token").read_text().strip()
        request = Request(f"https://{self.address(node)}:7201/metrics", headers={"Authorization": f"Bearer {token}"})
        with build_opener(ProxyHandler({}), trust).open(request, timeout=30) as answer:
            return [
                each for family in text_string_to_metric_families(answer.read().decode()) for each in family.samples
            ]

    def highest(self, metric):
        return max(each.value for node in self.founders for each in self.scrape(node) if each.name == metric)

    def committed(self):
        return self.highest("garbagetruck_server_proposals_committed_total")

    def until_archived(self):
        index = self.committed()
        until(lambda: self.highest("garbagetruck_snapshot_archived_index") >= index, period_s=0.5)


def until_gone(paths, since_s, within_s, what):
    until(lambda: not any(each.exists() for each in paths), since_s + within_s - time.monotonic(), period_s=0.5)
    print(f"MEASURED: {what}: gone in {time.monotonic() - since_s:.0f} s")


def restore(site, lost_from):
    """Follow the page up to its `resume`, and return when that was typed."""
    site.wipe(*site.founders)
    print(report := site.follow("Every disk is gone", page=RECOVERY))
    assert int(re.search(r"(?m)^from last index +(\d+)", report)[1]) <= lost_from, "the cut lost no write"
    assert WHEN_TO_RESUME in report
    assert "before you resume" not in report.lower()
    incarnation, config = re.search(r"(?m)^incarnation +(\d+)", report)[1], site.operator / "cluster.toml"
    config.write_text(config.read_text().replace("incarnation = 1", f"incarnation = {incarnation}"))
    site.follow("After the restore", page=RECOVERY, part=slice(1))
    resumed_s = time.monotonic()
    print(site.follow("After the restore", page=RECOVERY, part=slice(1, None)))
    return resumed_s


@contextmanager
def production(folder):
    if os.geteuid() != 0:
        pytest.skip("only root may name a host")
    with ExitStack() as stack:
        address, authority = stack.enter_context(database())
        site = stack.enter_context(closing(Production(folder, stack.enter_context(Relay(address)))))
        nodes = " ".join(f"--node {each}.example.com" for each in site.founders)
        site.type(f"garbagetruck init production {nodes} --root /srv/uploads")
        for name, namespace in NAMESPACES.items():
            site.type(GRANT.format(name=name, namespace=namespace))
            (site.uploads / name).mkdir()
        (site.operator / "secrets/db.password").write_text("w0rd\n")
        shutil.copy(authority, site.operator / "secrets/db.pem")
        site.type(next(each for block in blocks(site.page) for each in block.commands if "--postgres" in each))
        site.type(". production/operator.env")
        for node in site.founders:
            site.type(f"sh production/send {'--join' if site.processes else '--bootstrap'} {node}.example.com")
        for namespace in set(NAMESPACES.values()):
            site.type(f"garbagetruck namespace set {namespace} --grace-min {GRACE_S}s")
        site.follow("Back up", part=slice(2, None))
        yield site
