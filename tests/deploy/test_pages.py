"""The deployment pages work as written, and no holder notices a restart, a new node or a replacement."""

import re
import shutil
from contextlib import closing
from pathlib import Path

import pytest

from tests.deploy.database import database
from tests.deploy.files import session_program, unit
from tests.deploy.holders import changed_grace, grace_ms, load, replacing, voters
from tests.deploy.stand_ins import Compose, Systemd
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

RECOVERY, MEMBERS = "docs/operations/disaster-recovery.md", "docs/operations/membership.md"


@pytest.fixture
def machines(tmp_path):
    with database() as (address, authority), closing(Systemd(tmp_path, f"truck@{address}")) as site:
        site.prepare(*site.founders)
        site.follow("Make certificates, tokens and the configuration")
        site.follow("Found the cluster, once")
        (site.desk / "secrets/db.password").write_text("w0rd\n")
        shutil.copy(authority, site.desk / "secrets/db.pem")
        yield site


def back_up(site):
    assert "production.snapshot" in site.follow("Back up", part=slice(2))
    for node in site.founders:
        site.follow("Restart", part=slice(1, None), n1=node)
    assert "nothing was verified" not in site.follow("Back up", part=slice(2, None))


def assert_session_program_runs(site):
    program = session_program().replace("garbagetruck-data/files", "/srv/uploads")
    before = set(site.uploads.iterdir())
    site.type(f"GARBAGETRUCK_TOKEN_FILE=app.token python <<'END'\n{program}END")
    (written,) = set(site.uploads.iterdir()) - before
    assert str(written) in site.type("garbagetruck resource list -o json")


def test_machine_lifecycle_works_as_documented(machines):
    site = machines
    assert_session_program_runs(site)
    site.follow("The grace", page="docs/operations/namespaces.md")
    assert grace_ms(site, "billing") == 900_000
    (site.desk / "scratch").mkdir()
    (made,) = re.findall(rf"(?m)^{site.desk}/scratch/.*", site.follow("Scratch data"))
    until(lambda: not Path(made).parent.exists())
    with changed_grace(site), load(site):
        site.follow("Restart", part=slice(1))
        back_up(site)
        site.follow("Upgrade")
        for node in ("n4", "n5"):
            site.prepare(node)
            site.follow("Grow from three to five", n4=node)
        with replacing(site, "n3", among=5):
            site.kill("n3")
            site.prepare("n3")
            site.follow("Replace a machine")
        site.follow("", page=MEMBERS)
        site.follow("Stopping a node", page=MEMBERS)
    assert "timer-0" in site.type("garbagetruck trash list --root /srv/uploads --since 2h", "n1")
    assert (site.stopped, site.unread()) == (["n1", "n2", "n3", "n1"], {"Prepare each machine"})
    site.follow("Removing a node", page=MEMBERS)
    assert str(site.processes["n5"].wait(60)) in unit()["RestartPreventExitStatus"].split()
    assert site.unread(MEMBERS) == set()


@pytest.mark.parametrize("loss", ["A majority of the disks is gone", "Every disk is gone", "From a file"])
def test_machines_are_restored(machines, loss):
    site = machines
    lease_id = site.type("garbagetruck lease acquire held --ttl 1h --token-file app.token -o name").strip()
    back_up(site)
    lost = site.founders[1:] if "majority" in loss else site.founders
    for node in lost:
        site.kill(node)
        site.prepare(node)
    if "n1" in lost:
        site.type("sh send n1")
    if "file" in loss:
        shutil.copy(site.desk / "production.snapshot", site.path("n1", "/etc/garbagetruck"))

    (incarnation,) = re.findall(r"(?m)^incarnation +(\d+)", site.follow(loss, page=RECOVERY))
    assert lease_id in site.follow("After the restore", page=RECOVERY, part=slice(1))
    config = site.desk / "cluster.toml"
    config.write_text(config.read_text().replace("[cluster]\n", f"[cluster]\nincarnation = {incarnation}\n"))
    for node in site.founders[1:]:
        site.follow("After the restore", page=RECOVERY, part=slice(1, -2), n2=node)
    site.follow("After the restore", page=RECOVERY, part=slice(-2, None))

    assert set(voters(site)) == set(site.founders)
    assert "After the restore" not in site.unread(RECOVERY)
    site.type(f"garbagetruck lease renew {lease_id} --token-file app.token")
    site.follow("Back up", part=slice(2, None))


def test_compose_lifecycle_works_as_documented(tmp_path):
    with closing(Compose(tmp_path)) as site:
        site.follow("Found the cluster, once")
        assert_session_program_runs(site)
        with changed_grace(site), load(site):
            site.follow("Restart or upgrade")
            with replacing(site, "n3", among=3):
                site.follow("Replace a node")
        assert (site.stopped, site.unread()) == (["n1", "n2", "n3", "n3"], set())
