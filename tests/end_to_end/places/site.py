"""A cluster, an application's database, and a folder whose files the rows of that database hold."""

import asyncio
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import garbagetruck
from garbagetruck.client import CleanupSettings
from tests.cluster_fixtures.local import PATIENCE_S, LocalCluster
from tests.support.references import PHOTOS, ApplicationDatabase, create_database
from tests.support.waiting import until

PREFIX = "photos/"
RAFT = {
    "GARBAGETRUCK_RAFT_ELECTION_TIMEOUT_MIN": "1200ms",
    "GARBAGETRUCK_RAFT_ELECTION_TIMEOUT_MAX": "2s",
    "GARBAGETRUCK_RAFT_LEADER_FALLBACK": "2s",
}
"""A busy machine seldom deposes this leader, and an election ends before the database ends a frozen node's session."""


@dataclass
class Site:
    cluster: LocalCluster
    database: ApplicationDatabase
    handlers: Path
    """The file with the declaration, which the nodes read again when it changes."""

    @property
    def place(self):
        return self.cluster.files / PREFIX

    def path_of(self, value):
        return self.cluster.files / value

    def list_files(self):
        """Return the values with which rows would name the files that exist."""
        return {PREFIX + each.name for each in self.place.iterdir()}

    def declare(self, port=None):
        self.handlers.write_text(self.database.handler_toml(self.handlers.parent, port))

    def until_recorded(self):
        with garbagetruck.connect_sync(self.cluster.endpoints, timeout=PATIENCE_S) as truck:
            until(lambda: any(not place.blocked_because for each in truck.handlers() for place in each.places))
        asyncio.run(self.cluster.until_all_serve())


def plan_site(folder, server, nodes=3, **options):
    """Create the database and the folder, but start no node. `options` are added to the declaration."""
    handlers = folder / "handlers.toml"
    handlers.write_text("")
    cluster = LocalCluster(folder / "cluster", nodes=nodes, environ=RAFT, handlers=handlers)
    place = cluster.files / PREFIX
    place.mkdir(parents=True)
    declaration = PHOTOS | {"place": str(place), "prefix": PREFIX} | options
    return Site(cluster, asyncio.run(create_database(server, {"photos": declaration})), handlers)


@contextmanager
def running(site):
    """Run the nodes, and allow any grace."""
    with site.cluster:
        with garbagetruck.connect_sync(site.cluster.endpoints, timeout=PATIENCE_S) as truck:
            truck.namespaces.set(cleanup=CleanupSettings(grace_ms_min=0))
        yield site
