"""The pages on production and on its machines work as printed, for ordinary users under a real systemd."""

import json
import re
import shutil
import subprocess
from contextlib import closing, contextmanager

import pytest

from tests.cluster_fixtures.pages import blocks
from tests.deploy.files import run, session_program
from tests.deploy.holders import grace_ms, replacing, voters
from tests.deploy.machines import PAGE, Machines
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.deploy, pytest.mark.timeout(1_800)]

RECOVERY, MACHINES = "docs/operations/disaster-recovery.md", "docs/operations/machines.md"
UPGRADING = "docs/operations/upgrading.md"
NO_TRASH = "A root without a trash"
BY_HAND = "scp -r production/n1.example.com n1.example.com:"
THREE = ("n1", "n2", "n3")
DATABASE = """
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=db.example.com -addext subjectAltName=DNS:db.example.com \
    -keyout /etc/ssl/private/ssl-cert-snakeoil.key -out /etc/ssl/certs/ssl-cert-snakeoil.pem 2> /dev/null
chgrp ssl-cert /etc/ssl/private/ssl-cert-snakeoil.key && chmod 0640 /etc/ssl/private/ssl-cert-snakeoil.key
cd /etc/postgresql/*/main
printf "listen_addresses = '*'\\nport = 5432\\nssl = on\\n" >> postgresql.conf
echo 'hostssl all all samenet scram-sha-256' >> pg_hba.conf
pg_ctlcluster "$(ls /etc/postgresql)" main start
su postgres -c "psql -c \\"CREATE ROLE garbagetruck LOGIN PASSWORD 'w0rd'\\""
su postgres -c "createdb --owner garbagetruck --encoding UTF8 --template template0 garbagetruck"
"""


@pytest.fixture
def site(machine_root, tmp_path):
    with closing(Machines(machine_root, tmp_path)) as site:
        site.boot("desk", "n1")
        yield site


def commands_of(heading, page=PAGE):
    return [command for block in blocks(page) if block.heading == heading for command in block.commands]


def printed(output):
    return [line for line in output.splitlines() if not line.startswith("#")]


def restart(site, *nodes):
    for node in nodes:
        site.follow("Restart", part=slice(1) if len(nodes) == 1 else slice(None), n1=node)


def back_up(site, *nodes):
    site.boot("db")
    site.type(DATABASE, "db", "root")
    site.type("echo w0rd > production/secrets/db.password")
    site.type("scp db.example.com:/etc/ssl/certs/ssl-cert-snakeoil.pem production/secrets/db.pem")
    assert "production.snapshot" in site.follow("Back up", part=slice(2))
    restart(site, *nodes)
    assert "nothing was verified" not in site.follow("Back up", part=slice(2, None))


def shorten_scratch(site):
    site.type("garbagetruck namespace set default --scratch-grace 10s")
    (made,) = re.findall(r"(?m)^/srv/(uploads/gt\w+)$", site.follow("Create the cluster", part=slice(1, None)))
    until(lambda: not (site.folder / made).exists(), 30)


@contextmanager
def load(site):
    """`bob` runs a service on a host of its own, with the variables that there are now."""
    site.boot("app")
    site.type("scp production/n1.example.com/{app.env,api-ca.pem} app.example.com:")
    site.type("sudo install -D -m 0440 -g bob -t /etc/garbagetruck app.env api-ca.pem", "app")
    site.type("sudo groupadd --gid 10001 garbagetruck && sudo usermod --append --groups garbagetruck bob", "app")
    start = "set -a; . /etc/garbagetruck/app.env; /opt/garbagetruck/bin/python -P /opt/checkout/tests/deploy/"
    command = site.shell(f"{start}steady_service.py", "app", "bob")
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as service:
        try:
            assert service.stdout.readline() == "running\n"
            yield
            print(service.communicate("\n", 180)[0])
            assert service.returncode == 0
        finally:
            site.power_off("app")


def found(site):
    """Returns the temporary folder that the page has made."""
    output = site.follow("Create the cluster")
    assert all(f"\n{each}\n" in output for each in commands_of("Create the cluster")[1:3]), "init prints them"
    (made,) = re.findall(r"(?m)^/srv/(uploads/gt\w+)$", output)
    assert (site.folder / made).is_dir()
    assert ": healthy, leader n1.example.com" in site.follow("Check its health")
    assert grace_ms(site) == 900_000
    return made


def test_one_machine_grows_to_three_under_load(site):
    made = found(site)
    program = session_program().replace("garbagetruck-data/files", "/srv/uploads")
    site.type(f"sh -ac '. /etc/garbagetruck/app.env; /opt/garbagetruck/bin/python' <<'END'\n{program}END", "n1", "root")
    for secret in ("node.key", "api.key", "grants.toml", "app.env", "worker.env"):
        assert "Permission denied" in site.refusal(f"cat /etc/garbagetruck/{secret}", "n1", "eve")
    assert site.type("ls -A /tmp | grep garbagetruck- || true", "n1") == "", "the copy with the keys is gone"
    shorten_scratch(site)
    site.type("garbagetruck namespace set default --grace-min 1s")
    until(lambda: not (site.folder / made).exists())
    assert made.removeprefix("uploads/") in site.type("sudo garbagetruck trash list --root /srv/uploads", "n1")

    with load(site):
        restart(site, "n1")
        site.boot("n2", "n3")
        output = site.follow("Grow to three")
        assert all(f"\n{each}\n" in output for each in commands_of("Grow to three")[1:4]), "init prints them"
        assert set(voters(site)) == {f"{each}.example.com" for each in THREE}
        site.type("garbagetruck status")

        # The service was given only n1. It outlives that machine, which then joins as any other would.
        with replacing(site, "n1.example.com", among=3):
            site.destroy("n1")
            site.type("garbagetruck lease acquire clock --ttl 20s --token-file production/app.token")
            until(
                lambda: '"leases": []' in site.type("garbagetruck lease list --resource clock -o json", quiet=True), 90
            )
            site.boot("n1")
            assert "only once" in site.refusal("sh production/send --bootstrap n1.example.com")
            site.type("touch production/n1.example.com/founder")  # as in an old copy
            assert "a node answers" in site.refusal("sh production/send --bootstrap n1.example.com")
            assert "has cleaned" in site.refusal(
                f"{BY_HAND} && ssh n1.example.com sh n1.example.com/install --bootstrap"
            )
            assert "member remove" in site.refusal("sh production/send --join n1.example.com")
            site.follow("Replace a machine", n3="n1")

        shutil.rmtree(site.desk / "production/n3.example.com")
        assert "keeps its old grants" in site.refusal("sh production/send")
        site.type("garbagetruck init production --node n3.example.com")
        site.follow("Change something")
        site.follow(NO_TRASH, page=MACHINES, part=slice(1))
        back_up(site, *THREE)
        site.type(re.search("`(touch .*?)`", site.type("garbagetruck status || true"))[1], "n2", "root")
        site.type(f"until {commands_of(NO_TRASH, MACHINES)[-1]}; do sleep 1; done", "n1")
        (made,) = re.findall(r"(?m)^/srv/(scratch/\w+)/", site.follow(NO_TRASH, page=MACHINES, part=slice(1, None)))
        until(lambda: not (site.folder / made).exists())
        site.follow("Install the new version", page=UPGRADING)
        site.follow("The steps of an upgrade", page=UPGRADING)
        site.follow("Members", page=MACHINES)
    assert grace_ms(site) == 1_000, "only the founding sets it"
    assert site.unread() == {"Prepare each machine"}, "`machine_root` has run that"
    assert site.unread(UPGRADING) == set()

    site.follow("Removing a node", page=MACHINES, n5="n3")
    until(lambda: "69" in site.type("systemctl show garbagetruck --property ExecMainStatus", "n3", quiet=True), 60)
    assert "NRestarts=0" in site.type("systemctl show garbagetruck --property NRestarts", "n3")
    assert site.unread(MACHINES) == set()


@pytest.mark.parametrize("loss", ["A majority of the disks is gone", "Every disk is gone", "From a file"])
def test_machines_are_restored(site, loss):
    """The three are named in the first run."""
    site.boot("n2", "n3")
    nodes = " ".join(f"--node {each}.example.com" for each in THREE)
    for command in printed(site.type(f"garbagetruck init production {nodes} --root /srv/uploads")):
        site.type(command)
    lease_id = site.type("garbagetruck lease acquire held --ttl 1h --token-file production/app.token -o name").strip()
    back_up(site, *THREE)
    lost = THREE[1:] if "majority" in loss else THREE
    for node in lost:
        site.destroy(node)
    site.boot(*lost)

    (incarnation,) = re.findall(r"(?m)^incarnation +(\d+)", site.follow(loss, page=RECOVERY))
    assert lease_id in site.type("garbagetruck lease list --all-namespaces --timeout 1m")
    assert f"incarnation is {incarnation};" in site.refusal("sh production/send --join n2.example.com")
    site.type(f"sed -i 's/^incarnation = 1/incarnation = {incarnation}/' production/cluster.toml")
    site.follow("After the restore", page=RECOVERY)

    assert len(voters(site)) == 3
    site.type(f"garbagetruck lease renew {lease_id} --token-file production/app.token")
    site.follow("Back up", part=slice(2, None))


def test_a_lone_machine_is_its_own_workstation(site):
    """It has no SSH, its root is unusual, and it comes back after a power cut."""
    root, variables = "/home/our 100% data", ". ./truck/operator.env"
    site.type("sudo systemctl stop ssh && sudo mkdir /var/tmp/jobs && sudo ln -s /var/tmp/jobs /srv/jobs", "n1")
    init = f"/opt/garbagetruck/bin/garbagetruck init truck --node localhost --root '{root}' --scratch /srv/jobs"
    site.type("\n".join(printed(site.type(init, "n1"))), "n1")
    job = "sudo -u garbagetruck sh -ac '. /etc/garbagetruck/scratch.env; garbagetruck run -- mktemp'"
    (made,) = re.findall(r"(?m)^/.*/jobs/(\w+)/", site.type(job, "n1"))
    acquire = "garbagetruck lease acquire a --ttl 1h --cleanup file:path=a --token-file truck/app.token"
    site.type(f"{variables}; {acquire}", "n1")

    site.power_off("n1")
    site.boot("n1")

    until(lambda: not site.path("n1", f"/var/tmp/jobs/{made}").exists(), 60)
    status = json.loads(site.type(f"{variables}; garbagetruck status -o json", "n1"))
    assert (status["leases"], status["warnings"]) == (1, [])


def test_machines_have_an_ipv6_address_and_the_longest_name(site):
    address, name = "fd00::1", ".".join(["a" * 63] * 3 + ["b" * 49, "example.com"])
    site.boot("n2")
    for machine, number in (("n1", 1), ("n2", 2), ("desk", 100)):
        site.type(f"ip address add fd00::{number}/64 dev eth0 nodad", machine, "root")
        site.type(f"echo fd00::2 {name} >> /etc/hosts", machine, "root")
    site.type(f"sed -i 's/^/{address},/' /etc/ssh/ssh_known_hosts", "desk", "root")
    for command in printed(site.type(f"garbagetruck init production --node {address},{name} --root /srv/uploads")):
        site.type(command)
    ids = site.type("garbagetruck member list -o name").split()
    assert [each.rpartition("-")[0] for each in sorted(ids)] == ["a" * 40, "fd00-1"]
    for host in (f"[{address}]", name):
        site.type(f"until garbagetruck status --endpoints '{host}:7601'; do sleep 1; done")
        trusting = "context=ssl.create_default_context(cafile='production/tls/api-ca.pem')"
        console = f"import ssl, urllib.request as r; r.urlopen('https://{host}:7201/', {trusting})"
        assert "Error 401" in site.refusal(f'python3 -c "{console}"'), "it answers, and asks for a token"
    for machine in ("n1", "n2"):
        site.follow("Create the cluster", part=slice(1, None), n1=machine)
    assert f"member remove {min(ids)}`" in site.refusal(f"sh production/send --join {name}")


def test_machines_refuse_what_would_split_a_cluster(site):
    site.follow("Create the cluster", part=slice(1))
    site.shared = ()
    site.boot("n2")
    site.type("garbagetruck init production --node n2.example.com")
    site.type("sudo mkdir /srv/uploads", "n2")
    assert "storage that all machines share" in site.refusal("sh production/send --join n2.example.com")
    run("cp", "--archive", site.folder / "uploads", site.path("n2", "/srv"))
    assert "a copy is not enough" in site.refusal("sh production/send --join n2.example.com")
    assert list(voters(site)) == ["n1.example.com"]

    site.type("garbagetruck init second --node n1.example.com --root /srv/scratch")
    before = site.path("n1", "/etc/garbagetruck/node.key").read_bytes()
    assert "another node or cluster" in site.refusal("sh second/send --bootstrap n1.example.com")
    assert site.path("n1", "/etc/garbagetruck/node.key").read_bytes() == before

    site.shared = ("uploads",)
    site.boot("n3")
    site.type("garbagetruck init third --node n3.example.com --root /srv/uploads")
    assert "another cluster has cleaned" in site.refusal("sh third/send --bootstrap n3.example.com")

    # A machine that is down does not keep a changed grant from the others.
    site.type("garbagetruck init production --node n3.example.com")
    site.power_off("n2")
    site.type("echo '# changed' >> production/grants.toml")
    assert site.refusal("sh production/send").endswith("again: n2.example.com\n")
    assert "# changed" in site.path("n3", "/etc/garbagetruck/grants.toml").read_text()
    shutil.rmtree(site.desk / "production/n2.example.com")
    site.type("sh production/send")

    # A new root goes to the nodes' user once it exists. The bare mount point of an old one does not.
    assert "mount the same storage" in site.type("garbagetruck init production --scratch /srv/new")
    assert "create it" in site.refusal("sh production/send n1.example.com")
    assert not site.path("n1", "/srv/new").exists(), "each machine would have a folder of its own"
    site.type("sudo mkdir /srv/new && sudo umount --lazy /srv/uploads", "n1")
    site.refusal("sh production/send n1.example.com")
    assert [site.path("n1", each).stat().st_uid for each in ("/srv/new", "/srv/uploads")] == [10001, 0]
