"""The deployment pages work as written, and no holder notices a restart, a new node or a replacement."""

from contextlib import closing

import pytest

from tests.deploy.files import unit
from tests.deploy.holders import changed_grace, grace_ms, load, replacing
from tests.deploy.stand_ins import Compose, Systemd

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


def test_machines_are_founded_restarted_grown_and_replaced(tmp_path):
    with closing(Systemd(tmp_path)) as site:
        site.prepare(*site.founders)
        site.follow("Make certificates, tokens and the configuration")
        site.follow("Found the cluster, once")
        site.follow("The grace")
        assert grace_ms(site, "billing") == 900_000
        with changed_grace(site), load(site):
            for node in site.founders:
                site.follow("Restart", on=node)
            site.follow("Back up")
            site.prepare("n4", "n5")
            site.follow("Grow from three to five")
            with replacing(site, "n3", among=5):
                site.kill("n3")
                site.prepare("n3")
                site.follow("Replace a machine")
        assert (site.stopped, site.unread) == (["n1", "n2", "n3"], set())
        site.type("garbagetruck member remove n5")
        assert str(site.processes["n5"].wait(60)) in unit()["RestartPreventExitStatus"].split()


def test_compose_is_founded_restarted_and_replaced(tmp_path):
    with closing(Compose(tmp_path)) as site:
        site.follow("Found the cluster, once")
        with changed_grace(site), load(site):
            site.follow("Restart or upgrade")
            with replacing(site, "n3", among=3):
                site.follow("Replace a node")
        assert (site.stopped, site.unread) == (["n1", "n2", "n3", "n3"], set())
