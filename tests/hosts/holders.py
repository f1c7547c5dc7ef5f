"""Programs that hold a folder with the default TTL and grace, and the HAProxy through which some of them connect."""

import sys

from tests.cluster_fixtures.ports import free_base_port
from tests.hosts.site import PATIENCE_S
from tests.programs import program
from tests.support.waiting import until

TTL_S = 10
GRACE_S = 2
DELETED = "a folder was deleted within its block"
HAPROXY = """
global
    maxconn 200
defaults
    mode {mode}
    timeout connect 5s
    timeout client 30s
    timeout server 30s
listen api
    bind 127.0.0.1:{port} {protocol}
    balance roundrobin
"""


class Holder:
    """Runs `apps/holder.py` at a site."""

    def __init__(self, site, endpoints, how, host_name="host"):
        self.site = site
        site.variables["GARBAGETRUCK_ENDPOINTS"] = endpoints
        site.close_gate("gate")
        self.process = site.start(sys.executable, "-m", "tests.hosts.apps.holder", how, host_name)

    def until_waiting(self):
        until(lambda: self.site.is_waited_at("gate") or self.process.poll() is not None, 3 * PATIENCE_S, period_s=0.2)
        (name,) = self.site.left()
        self.folder = self.site.things / name


def finish(*holders):
    """Their blocks must complete."""
    for each in holders:
        assert each.folder.exists(), DELETED
        each.site.open_gate("gate")
    for each in holders:
        assert each.process.wait(PATIENCE_S) == 0, "a block has failed"


def haproxy(site, mode):
    """Start one in front of the site's cluster, in the mode "tcp" or "http". Returns its address."""
    port, protocol = free_base_port(1) + 1, "proto h2" if mode == "http" else ""
    servers = (f"    server {node.id} {node.api} {protocol}\n" for node in site.cluster.nodes.values())
    (site.folder / "haproxy.cfg").write_text(HAPROXY.format(mode=mode, port=port, protocol=protocol) + "".join(servers))
    site.start(program("haproxy"), "-db", "-f", "haproxy.cfg", port=port)
    return f"127.0.0.1:{port}"
