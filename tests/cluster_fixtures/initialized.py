"""One real node with the grants, tokens and certificates that `init` writes, and with access enforced.

It has a loopback address of its own, so its ports are those of production.
"""

import os
import secrets
import shlex
import sys
from contextlib import ExitStack, contextmanager

import garbagetruck
from tests.cluster_fixtures.local import ready_node
from tests.cluster_fixtures.pages import Reader
from tests.released.init_folders import init
from tests.support.waiting import until


class Production:
    """`reader` is the operator's shell, in `desk`. For it, `root` is the root of every page."""

    def __init__(self, desk, root):
        self.desk, self.root, self.folder = desk, root, desk / "production"
        self.host = f"127.{1 + secrets.randbelow(250)}.{secrets.randbelow(250)}.{1 + secrets.randbelow(250)}"
        self.config, self.data = self.folder / self.host / "node.toml", desk / "data"
        self.running = ExitStack()

    @property
    def reader(self):
        places = dict.fromkeys(("/srv/uploads", "garbagetruck-data/files"), str(self.root))
        return Reader(self.desk, f"{self.host}:7601", places, **self.variables("operator"))

    def variables(self, name):
        """Those of `NAME.env`."""
        words = shlex.split((self.folder / f"{name}.env").read_text())
        return dict(each.split("=", 1) for each in words if each != "export")

    def connect(self):
        """A service's client."""
        tls = garbagetruck.Tls(authority=self.folder / "tls/api-ca.pem")
        token = (self.folder / "app.token").read_text().strip()
        return garbagetruck.connect_sync(f"{self.host}:7601", tls=tls, token=token, timeout=30)

    def send(self):
        """What `send` does to a running node. Returns its warnings when the node has taken the grants."""
        said = init(self.folder).stderr
        check = "garbagetruck access check production/grants.toml"
        until(lambda: "It changes nothing" in self.reader.run(check))
        return said

    def start(self, *flags):
        command = [sys.executable, "-m", "garbagetruck.cluster.node", "--config", str(self.config), *flags]
        self.running.enter_context(ready_node(command, self.desk / "node.log", os.environ))


@contextmanager
def production(desk, settings="", *, root=None, sources=None, first_root=None):
    """`settings` are added to cluster.toml. `sources`: another folder of `init`, whose grants and tokens it takes."""
    site = Production(desk, root or desk / "uploads")
    site.root.mkdir(parents=True, exist_ok=True)
    init(site.folder, f"--node={site.host}", *(f"--root={each}" for each in (first_root, site.root) if each))
    with (site.folder / "cluster.toml").open("a") as file:
        file.write(f'\n[node]\ndata_dir = "{site.data}"\n{settings}')
    if sources:
        for each in [*site.folder.glob("*.token")]:
            each.unlink()
        for each in (sources / "grants.toml", *sources.glob("*.token")):
            (site.folder / each.name).write_text(each.read_text().replace("/srv/uploads", str(site.root)))
    init(site.folder)
    with site.running:
        site.start("--bootstrap")
        yield site
